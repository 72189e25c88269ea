//! Executes one transaction on a batch: first its guards, then its operations.
//!
//! - Guards and operations see the newest staged state and the transaction's own earlier writes.
//! - A failed transaction is rolled back without affecting the rest of the batch.
//! - [`run`] leaves a successful transaction open, so that the merger can still roll it back, for
//!   example if the record becomes too large.
//!
//! For guards, a missing key has version 0 and equals no value. A missing tree has no keys.
//!
//! `put`, `add`, `put_next` and `add_value` create a missing tree, unless `tree_must_exist` is set.
//! `create_tree` and `drop_tree` report whether they changed anything. All other operations fail on
//! a missing tree.

mod checks;
mod extensions;
mod fault;
mod probe;
pub mod range;
mod reads;
pub mod text;
pub mod validate;
mod values;

#[cfg(test)]
mod checks_test;
#[cfg(test)]
mod execute_test;
#[cfg(test)]
mod validate_test;

use bytes::Bytes;
use calamus_engine::tree::btree::{ReadError, Value};
use calamus_engine::txn::{Batch, BatchError};
use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::version_compare::Operator;
use calamus_proto::v1::{
    Add, AddResult, Delete, DeleteRange, DeleteRangeResult, DeleteResult, Entry, GetOperation,
    GetResult, Guard, LayerResult, Operation, OperationResult, Put, PutNext, PutNextResult,
    PutResult, RenameTree, ScanOperation, ScanResult, TreeResult, TxnRequest, VersionCompare,
};

use self::extensions::Extensions;
use self::fault::Fault;
use self::range::KeyRange;
use self::text::{key_text, kind_name};
use self::validate::{MAX_SCAN_ENTRIES, NUMBER_BYTES};
use super::layers::Hosted;
use crate::consensus::CATALOG_TREE;
use crate::error::reason;
use crate::layer::erased::Setting;
use crate::version::{self, Capability};

pub use checks::{digest_of, digest_of_matches, digest_of_page};
pub use fault::RunError;
pub(crate) use fault::{batch_fault, batch_run_error};
pub(crate) use probe::probe;
pub use reads::MAX_READ_STEPS;
pub use validate::{Limits, validate};

/// The result of a transaction, without its txn id.
#[derive(Debug, Clone, PartialEq)]
pub struct Executed {
    /// Whether all guards held. If so, `operations` ran; if not, `otherwise` did.
    pub guards_held: bool,
    /// One result per executed operation, in order.
    pub results: Vec<OperationResult>,
    /// An upper bound on the size of the results, in bytes.
    pub result_bytes: usize,
}

/// How many guards and operations a transaction has.
#[must_use]
pub fn steps(request: &TxnRequest) -> usize {
    request.guards.len() + request.operations.len() + request.otherwise.len()
}

/// Whether a transaction touches only a few keys, so that its size predicts its execution time.
#[must_use]
pub fn is_short(request: &TxnRequest) -> bool {
    const MOST: usize = 64;
    let touches_one_key = |operation: &Operation| {
        // A layer says so itself if it takes long.
        matches!(
            operation.kind,
            Some(
                Kind::Put(_)
                    | Kind::Delete(_)
                    | Kind::Get(_)
                    | Kind::Add(_)
                    | Kind::Layer(_)
                    | Kind::PutLeased(_)
                    | Kind::AddValue(_)
                    | Kind::RemoveValue(_)
            )
        )
    };
    let mut operations = request.operations.iter().chain(&request.otherwise);
    steps(request) <= MOST && operations.all(touches_one_key)
}

/// A transaction that ends with the delete of this key in the catalog is admitted even if the
/// disk is full. The node so marks the small writes that it needs to free space.
///
/// No client can write a system tree. An older leader sees the delete of a key that does not exist.
pub const FREES_SPACE_KEY: &str = "frees-space";

/// Whether the branch that ran asked only for deletes and reads, or has the mark
/// [`FREES_SPACE_KEY`]. An index may have written for them.
pub(super) fn only_deletes(request: &TxnRequest, guards_held: bool) -> bool {
    is_marked(request, guards_held) || branch(request, guards_held).iter().all(deletes_or_reads)
}

/// Whether the branch that ran has the mark [`FREES_SPACE_KEY`].
pub(super) fn is_marked(request: &TxnRequest, guards_held: bool) -> bool {
    let last = branch(request, guards_held).last();
    let Some(Kind::Delete(delete)) = last.and_then(|operation| operation.kind.as_ref()) else {
        return false;
    };
    delete.tree == CATALOG_TREE && delete.key == FREES_SPACE_KEY.as_bytes()
}

/// The operations that have run.
pub(super) fn branch(request: &TxnRequest, guards_held: bool) -> &[Operation] {
    if guards_held {
        &request.operations
    } else {
        &request.otherwise
    }
}

pub(super) fn deletes_or_reads(operation: &Operation) -> bool {
    let plain = operation.plain_form();
    matches!(
        plain.as_ref().unwrap_or(operation).kind,
        Some(
            Kind::Delete(_)
                | Kind::DeleteRange(_)
                | Kind::DropTree(_)
                | Kind::Get(_)
                | Kind::Scan(_)
        )
    )
}

/// Begins a transaction on the batch and runs it. Leaves it open on success and rolls it back on
/// failure.
///
/// The request must have passed [`validate()`].
///
/// # Panics
/// When a transaction is open on the batch, or the request is not valid.
pub fn run(batch: &mut Batch, request: &TxnRequest, limits: &Limits) -> Result<Executed, RunError> {
    run_with(batch, request, limits, None)
}

/// Like [`run`], with the layers that operations may need.
pub(super) fn run_with(
    batch: &mut Batch,
    request: &TxnRequest,
    limits: &Limits,
    layers: Option<&mut Hosted>,
) -> Result<Executed, RunError> {
    batch.begin_txn();
    match run_open(batch, request, limits, layers) {
        Ok(executed) => Ok(executed),
        Err(fault) => {
            batch.rollback_txn();
            Err(fault.into_run_error())
        }
    }
}

fn run_open(
    batch: &mut Batch,
    request: &TxnRequest,
    limits: &Limits,
    layers: Option<&mut Hosted>,
) -> Result<Executed, Fault> {
    let guards_held = all_hold(batch, &request.guards)?;
    let (list, operations) = if guards_held {
        ("operation", &request.operations)
    } else {
        ("otherwise", &request.otherwise)
    };
    let mut budget = ResultBudget::new(limits.result_bytes);
    let results = run_all(batch, list, operations, &mut budget, layers)?;
    Ok(Executed {
        guards_held,
        results,
        result_bytes: budget.taken(),
    })
}

/// Whether all guards hold.
fn all_hold(batch: &Batch, guards: &[Guard]) -> Result<bool, Fault> {
    for (at, guard) in guards.iter().enumerate() {
        if !holds(batch, guard).map_err(|fault| fault.at_guard(at))? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn holds(batch: &Batch, guard: &Guard) -> Result<bool, Fault> {
    let version = || match batch.get(&guard.tree, &guard.key) {
        Err(BatchError::Read(ReadError::OtherKind(_))) => {
            values::version(batch, &guard.tree, &guard.key)
        }
        found => Ok(found?.map_or(0, |entry| entry.version.0)),
    };
    match guard.condition.as_ref().expect("validated") {
        Condition::Exists(exists) => Ok((version()? != 0) == *exists),
        Condition::Version(compare) => Ok(version_holds(version()?, *compare)),
        Condition::HasValue(value) => Ok(batch.contains(&guard.tree, &guard.key, value)?),
        Condition::LacksValue(value) => Ok(!batch.contains(&guard.tree, &guard.key, value)?),
        Condition::ValueEquals(expected) => match batch.get(&guard.tree, &guard.key)? {
            None => Ok(false),
            Some(entry) => Ok(equals(&entry.value, expected)?),
        },
    }
}

fn version_holds(version: u64, compare: VersionCompare) -> bool {
    match Operator::try_from(compare.operator).expect("validated") {
        Operator::Unspecified => unreachable!("validated"),
        Operator::Equal => version == compare.version,
        Operator::NotEqual => version != compare.version,
        Operator::Less => version < compare.version,
        Operator::Greater => version > compare.version,
    }
}

/// Compares a stored value without copying it.
fn equals(value: &Value<'_>, expected: &[u8]) -> Result<bool, ReadError> {
    if value.len() != expected.len() {
        return Ok(false);
    }
    let mut rest = expected;
    for chunk in value.chunks() {
        let chunk = chunk?;
        let (head, tail) = rest.split_at(chunk.len());
        if *chunk != *head {
            return Ok(false);
        }
        rest = tail;
    }
    Ok(true)
}

/// The maximum encoding overhead of a result, in bytes.
const RESULT_BYTES: usize = 16;
/// The maximum encoding overhead of an entry or key in a result, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// The maximum number of keys that the `put_next` operations of a transaction may skip.
const MAX_PASSED_OVER: usize = 10_000;

/// Bounds the response size and the skipped keys of a transaction.
///
/// The response must fit in one message, or a committed transaction could never be reported. Every
/// result is therefore counted during execution, including the results of writes.
struct ResultBudget {
    /// The remaining response size, in bytes.
    left: usize,
    limit: usize,
    passed_over: usize,
    /// The work of the entries that the current operation has read.
    entry_steps: u64,
}

impl ResultBudget {
    fn new(limit: usize) -> Self {
        Self {
            left: limit,
            limit,
            passed_over: 0,
            entry_steps: 0,
        }
    }

    fn taken(&self) -> usize {
        self.limit - self.left
    }

    /// Counts an entry or a key.
    fn take_entry(&mut self, bytes: usize) -> Result<(), Fault> {
        self.entry_steps += reads::entry_steps(bytes);
        self.take(bytes + ENTRY_OVERHEAD_BYTES)
    }

    fn take(&mut self, bytes: usize) -> Result<(), Fault> {
        self.left = self.left.checked_sub(bytes).ok_or_else(|| {
            let text = format!(
                "the transaction's results take more than {} bytes; read less, or split it",
                self.limit
            );
            Fault::new(reason::RESULT_TOO_LARGE, text)
        })?;
        Ok(())
    }

    /// Counts a key that `put_next` skips.
    fn pass_over(&mut self, prefix: &[u8]) -> Result<(), Fault> {
        self.passed_over += 1;
        if self.passed_over <= MAX_PASSED_OVER {
            return Ok(());
        }
        let text = format!(
            "more than {MAX_PASSED_OVER} keys with the prefix {} are shorter or longer than a \
             numbered one, and sort between its numbers; number under a prefix that nothing else \
             uses",
            key_text(prefix)
        );
        Err(Fault::new(reason::BAD_OPERATION, text))
    }
}

/// Runs a list of operations. `list` names it in errors.
///
/// In a shared batch, the transaction is aborted as soon as the record might overflow, and is
/// retried in the next batch. As the first transaction of a batch, only memory limits it, and
/// sealing checks the real record size.
fn run_all(
    batch: &mut Batch,
    list: &str,
    operations: &[Operation],
    budget: &mut ResultBudget,
    mut layers: Option<&mut Hosted>,
) -> Result<Vec<OperationResult>, Fault> {
    let alone = batch.is_empty();
    let mut extensions = Extensions::default();
    let mut results = Vec::with_capacity(operations.len());
    for (at, operation) in operations.iter().enumerate() {
        let kind = budget
            .take(RESULT_BYTES)
            .and_then(|()| match layers.as_deref_mut() {
                Some(layers) => extensions.run(batch, operation, budget, layers),
                None => run_operation(batch, operation, budget, None),
            })
            .map_err(|fault| fault.at_operation(list, at, kind_name(operation)))?;
        if !alone {
            batch.check_record_bound()?;
        }
        results.push(OperationResult { kind: Some(kind) });
    }
    Ok(results)
}

fn run_operation(
    batch: &mut Batch,
    operation: &Operation,
    budget: &mut ResultBudget,
    mut layers: Option<&mut Hosted>,
) -> Result<ResultKind, Fault> {
    let setting = match layers.as_deref_mut() {
        Some(layers) => layers.setting(),
        None => &mut Setting::default(),
    };
    match operation.kind.as_ref().expect("validated") {
        Kind::Put(operation) => put(batch, setting, operation),
        Kind::Delete(operation) => delete(batch, setting, operation),
        Kind::DeleteRange(operation) => delete_range(batch, setting, operation),
        Kind::Get(operation) => get(batch, operation, budget),
        Kind::Scan(operation) => scan(batch, operation, budget),
        Kind::Add(operation) => add(batch, setting, operation),
        Kind::PutNext(operation) => put_next(batch, setting, operation, budget),
        Kind::AddValue(operation) => values::add(batch, operation),
        Kind::RemoveValue(operation) => values::remove(batch, operation),
        Kind::RemoveValues(operation) => values::remove_range(batch, operation),
        Kind::GetValues(operation) => values::get(batch, operation, budget),
        Kind::KeepPrevious(operation) => {
            if operation.keep {
                version::require(&*batch, Capability::PreviousValues)?;
            }
            let changed = setting
                .keepers
                .set(batch, &operation.tree, operation.keep)?;
            Ok(tree_result(changed))
        }
        Kind::CreateTree(operation) => Ok(tree_result(batch.create_tree(&operation.tree)?)),
        Kind::DropTree(operation) => Ok(tree_result(setting.drop_tree(batch, &operation.tree)?)),
        Kind::RenameTree(operation) => rename_tree(batch, setting, operation),
        Kind::Session(operation) => {
            let result = hosted(layers)?.run_session(batch, operation)?;
            Ok(ResultKind::Session(result))
        }
        Kind::Layer(operation) => {
            let response = hosted(layers)?.run(batch, operation)?;
            budget.take(response.len())?;
            Ok(ResultKind::Layer(LayerResult { response }))
        }
        Kind::PutLeased(operation) => {
            let result = put(batch, setting, operation.put.as_ref().expect("validated"))?;
            hosted(layers)?.bind(batch, operation)?;
            Ok(result)
        }
    }
}

fn hosted(layers: Option<&mut Hosted>) -> Result<&mut Hosted, Fault> {
    layers.ok_or_else(|| {
        Fault::new(
            reason::BAD_OPERATION,
            "only a node's merger runs this operation",
        )
    })
}

fn tree_result(changed: bool) -> ResultKind {
    ResultKind::Tree(TreeResult { changed })
}

fn no_such_tree(tree: &str) -> Fault {
    Fault::new(
        reason::NO_SUCH_TREE,
        format!("there is no tree named {tree:?}; create it, or put something into it"),
    )
}

fn need_tree(batch: &Batch, tree: &str) -> Result<(), Fault> {
    if batch.tree_exists(tree)? {
        Ok(())
    } else {
        Err(no_such_tree(tree))
    }
}

fn put(batch: &mut Batch, setting: &mut Setting, put: &Put) -> Result<ResultKind, Fault> {
    if put.tree_must_exist {
        need_tree(batch, &put.tree)?;
    } else {
        batch.create_tree(&put.tree)?;
    }
    let previous = setting.put(batch, &put.tree, &put.key, &put.value)?;
    Ok(ResultKind::Put(PutResult {
        previous_version: previous.map_or(0, |version| version.0),
    }))
}

fn delete(batch: &mut Batch, setting: &mut Setting, delete: &Delete) -> Result<ResultKind, Fault> {
    need_tree(batch, &delete.tree)?;
    limit_indexed_deletes(setting)?;
    let previous = setting.delete(batch, &delete.tree, &delete.key)?;
    Ok(ResultKind::Delete(DeleteResult {
        previous_version: previous.map_or(0, |version| version.0),
    }))
}

fn delete_range(
    batch: &mut Batch,
    setting: &mut Setting,
    delete: &DeleteRange,
) -> Result<ResultKind, Fault> {
    need_tree(batch, &delete.tree)?;
    limit_indexed_deletes(setting)?;
    let range = KeyRange::from_message(delete.range.as_ref()).expect("validated");
    if range.is_empty() {
        return Ok(ResultKind::DeleteRange(DeleteRangeResult { deleted: 0 }));
    }
    let (start, end) = range.bounds();
    let deleted = setting.delete_range(batch, &delete.tree, start, end)?;
    Ok(ResultKind::DeleteRange(DeleteRangeResult { deleted }))
}

/// A small request can delete large documents, and other writers wait while their indexes parse them.
fn limit_indexed_deletes(setting: &Setting) -> Result<(), Fault> {
    if setting.hooked_bytes > 32 << 20 {
        let text = "the transaction deletes more than 32 MiB of indexed documents; split it";
        return Err(Fault::new(reason::TXN_TOO_LARGE, text));
    }
    Ok(())
}

fn to_bytes(value: &Value<'_>) -> Result<Bytes, Fault> {
    Ok(value.to_vec()?.into())
}

fn get(batch: &Batch, get: &GetOperation, budget: &mut ResultBudget) -> Result<ResultKind, Fault> {
    let Some(entry) = batch.get(&get.tree, &get.key)? else {
        need_tree(batch, &get.tree)?;
        return Ok(ResultKind::Get(GetResult { entry: None }));
    };
    budget.take_entry(get.key.len() + entry.value.len())?;
    let value = to_bytes(&entry.value)?;
    let entry = Entry {
        key: get.key.clone(),
        value,
        version: entry.version.0,
    };
    Ok(ResultKind::Get(GetResult { entry: Some(entry) }))
}

/// The most entries or values that an operation with this limit returns.
fn entry_limit(requested: u32) -> usize {
    if requested == 0 {
        MAX_SCAN_ENTRIES as usize
    } else {
        requested as usize
    }
}

fn scan(
    batch: &Batch,
    scan: &ScanOperation,
    budget: &mut ResultBudget,
) -> Result<ResultKind, Fault> {
    let range = KeyRange::from_message(scan.range.as_ref()).expect("validated");
    let limit = entry_limit(scan.limit);
    let mut cursor = batch
        .cursor(&scan.tree)?
        .ok_or_else(|| no_such_tree(&scan.tree))?;
    let mut entries = Vec::new();
    let mut at_entry = match (scan.reverse, range.end()) {
        (false, _) => cursor.seek(range.start())?,
        (true, None) => cursor.last()?,
        (true, Some(end)) => {
            // The end is exclusive.
            let found = cursor.seek_back(end)?;
            if found && cursor.key() == end {
                cursor.previous()?
            } else {
                found
            }
        }
    };
    let mut more = false;
    while at_entry && range.contains(cursor.key()) {
        if entries.len() == limit {
            more = true;
            break;
        }
        let value = cursor.value();
        budget.take_entry(cursor.key().len() + value.len())?;
        entries.push(Entry {
            key: Bytes::copy_from_slice(cursor.key()),
            value: to_bytes(&value)?,
            version: cursor.version().0,
        });
        at_entry = if scan.reverse {
            cursor.previous()?
        } else {
            cursor.next()?
        };
    }
    Ok(ResultKind::Scan(ScanResult { entries, more }))
}

fn add(batch: &mut Batch, setting: &mut Setting, add: &Add) -> Result<ResultKind, Fault> {
    batch.create_tree(&add.tree)?;
    let current = match batch.get(&add.tree, &add.key)? {
        None => 0,
        Some(entry) => {
            let bytes = if entry.value.len() == 8 {
                to_bytes(&entry.value)?
            } else {
                Bytes::new()
            };
            let Some(bytes) = bytes.first_chunk::<8>() else {
                let text = format!(
                    "the value of {} has {} bytes and an integer has 8; add to integers only",
                    key_text(&add.key),
                    entry.value.len()
                );
                return Err(Fault::new(reason::NOT_AN_INTEGER, text));
            };
            i64::from_le_bytes(*bytes)
        }
    };
    let Some(value) = current.checked_add(add.amount) else {
        let text = format!(
            "{current} plus {} at {} leaves the range of signed 64-bit integers; add less",
            add.amount,
            key_text(&add.key)
        );
        return Err(Fault::new(reason::OVERFLOW, text));
    };
    setting.put(batch, &add.tree, &add.key, &value.to_le_bytes())?;
    Ok(ResultKind::Add(AddResult { value }))
}

fn put_next(
    batch: &mut Batch,
    setting: &mut Setting,
    put: &PutNext,
    budget: &mut ResultBudget,
) -> Result<ResultKind, Fault> {
    budget.take_entry(put.prefix.len() + NUMBER_BYTES)?;
    batch.create_tree(&put.tree)?;
    let Some(number) = last_number(batch, put, budget)?.checked_add(1) else {
        let text = format!(
            "the numbers under the prefix {} are used up; take another",
            key_text(&put.prefix)
        );
        return Err(Fault::new(reason::OVERFLOW, text));
    };
    let key = numbered(&put.prefix, number);
    setting.put(batch, &put.tree, &key, &put.value)?;
    Ok(ResultKind::PutNext(PutNextResult { key, number }))
}

fn numbered(prefix: &[u8], number: u64) -> Bytes {
    let mut key = Vec::with_capacity(prefix.len() + NUMBER_BYTES);
    key.extend_from_slice(prefix);
    key.extend_from_slice(&number.to_be_bytes());
    Bytes::from(key)
}

/// The highest number under the prefix, or 0. Keys of another length sort between the numbered keys
/// and must be skipped, so the budget limits them. Longer keys are skipped one number at a time.
fn last_number(batch: &Batch, put: &PutNext, budget: &mut ResultBudget) -> Result<u64, Fault> {
    let length = put.prefix.len() + NUMBER_BYTES;
    let Some(mut cursor) = batch.cursor(&put.tree)? else {
        return Ok(0);
    };
    let mut found = cursor.seek_back(&numbered(&put.prefix, u64::MAX))?;
    while found && cursor.key().starts_with(&put.prefix) {
        let key = cursor.key();
        if key.len() == length {
            let digits = key[put.prefix.len()..].try_into().expect("8 bytes");
            return Ok(u64::from_be_bytes(digits));
        }
        budget.pass_over(&put.prefix)?;
        found = if key.len() > length {
            let numbered = key[..length].to_vec();
            cursor.seek_back(&numbered)?
        } else {
            cursor.previous()?
        };
    }
    Ok(0)
}

fn rename_tree(
    batch: &mut Batch,
    setting: &mut Setting,
    rename: &RenameTree,
) -> Result<ResultKind, Fault> {
    if setting.rename_tree(batch, &rename.tree, &rename.new_name)? {
        return Ok(tree_result(true));
    }
    Err(no_such_tree(&rename.tree))
}
