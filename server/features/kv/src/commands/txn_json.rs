//! The JSON formats of a transaction and its result.
//!
//! A transaction may have 262,144 operations, and their JSON forms take many times the memory of
//! the operations themselves. So each list is converted entry by entry, on the way in and on the
//! way out.

use std::collections::LinkedList;
use std::marker::PhantomData;
use std::num::NonZeroU32;
use std::time::Duration;

use calamus_client::{Committed, Compare, Guard, Op, OpResult, Range, Txn};
use calamus_commands::bytes::{entry_json, from_json, with_bytes};
use calamus_commands::credentials::warn;
use serde::de::{SeqAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::committed_json;

/// Shown by `calamus txn --help`.
pub(super) const HELP: &str = r#"The transaction is one JSON object. If all guards hold, `operations` run, else `otherwise`:

  {"guards":     [{"tree": "t", "key": "a", "exists": true},
                  {"tree": "t", "key": "a", "value": "old"},
                  {"tree": "t", "key": "a", "version": {"equal": 7}}],
   "operations": [{"put": {"tree": "t", "key": "a", "value": "new"}},
                  {"get": {"tree": "t", "key": "a"}}],
   "otherwise":  [{"get": {"tree": "t", "key": "a"}}]}

Versions compare with equal, not_equal, less or greater; a missing key has version 0.
Operations: put {tree, key, value, tree_must_exist?}; delete {tree, key}; delete_range {tree, RANGE}; get {tree, key};
scan {tree, RANGE, limit?, reverse?}; add {tree, key, amount}; put_next {tree, prefix, value}; create_tree {tree};
drop_tree {tree}; rename_tree {tree, new_name}; put_leased {tree, key, value, lease}; keep_previous {tree, keep}.
put and add also take ttl_ms, after which the key is deleted; add keeps a lifetime that the key already has.
RANGE is prefix, or start and end, each optional.
For multi-value trees: add_value and remove_value {tree, key, value}; remove_values {tree, key, RANGE};
get_values {tree, key, RANGE, limit?, reverse?}; and the guards "has_value": "v" and "lacks_value": "v".
An integer as a key or value means its digits. For binary data, add _hex to the field name: "key_hex": "00ff".
The result is JSON. Exit code 4 means that a guard failed. With --idempotent, a guard that fails on a retry gives exit code 3
(outcome unknown), because the earlier attempt may have committed."#;

/// A transaction in the format that [`HELP`] describes.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Description {
    guards: List<GuardForm>,
    operations: List<OperationForm>,
    otherwise: List<OperationForm>,
}

/// The JSON form of a guard or an operation.
trait Form {
    type Converted;

    fn convert(self) -> Result<Self::Converted, String>;
}

/// The converted entries of a list, or the index of the first that is wrong, and why.
///
/// A linked list frees each entry as it moves into the transaction. A vector would be a second copy
/// of all of them.
struct List<F: Form>(Result<LinkedList<F::Converted>, (usize, String)>);

impl<F: Form> List<F> {
    fn entries(self, name: &str) -> Result<LinkedList<F::Converted>, String> {
        self.0
            .map_err(|(index, why)| format!("{name}[{index}]: {why}"))
    }
}

impl<F: Form> Default for List<F> {
    fn default() -> Self {
        List(Ok(LinkedList::new()))
    }
}

impl<'de, F: Form + Deserialize<'de>> Deserialize<'de> for List<F> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ListVisitor(PhantomData))
    }
}

struct ListVisitor<F>(PhantomData<F>);

impl<'de, F: Form + Deserialize<'de>> Visitor<'de> for ListVisitor<F> {
    type Value = List<F>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut forms: A) -> Result<List<F>, A::Error> {
        let mut list = List::<F>::default();
        while let Some(form) = forms.next_element::<F>()? {
            let Ok(entries) = &mut list.0 else { continue };
            match form.convert() {
                Ok(entry) => entries.push_back(entry),
                Err(why) => list.0 = Err((entries.len(), why)),
            }
        }
        Ok(list)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct GuardForm {
    tree: String,
    key: Option<String>,
    key_hex: Option<String>,
    exists: Option<bool>,
    value: Option<String>,
    value_hex: Option<String>,
    version: Option<VersionForm>,
    has_value: Option<String>,
    has_value_hex: Option<String>,
    lacks_value: Option<String>,
    lacks_value_hex: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum VersionForm {
    Equal(u64),
    NotEqual(u64),
    Less(u64),
    Greater(u64),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum OperationForm {
    Put(OperationFields),
    Delete(OperationFields),
    DeleteRange(OperationFields),
    Get(OperationFields),
    Scan(OperationFields),
    Add(OperationFields),
    PutNext(OperationFields),
    CreateTree(OperationFields),
    DropTree(OperationFields),
    RenameTree(OperationFields),
    PutLeased(OperationFields),
    KeepPrevious(OperationFields),
    AddValue(OperationFields),
    RemoveValue(OperationFields),
    RemoveValues(OperationFields),
    GetValues(OperationFields),
}

/// The fields of all operations. Each operation takes out the ones that it uses, and any that
/// remain are an error.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OperationFields {
    #[serde(skip_serializing)]
    tree: String,
    key: Option<String>,
    key_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
    amount: Option<i64>,
    tree_must_exist: Option<bool>,
    #[serde(default)]
    start: Bound,
    #[serde(default)]
    start_hex: Bound,
    #[serde(default)]
    end: Bound,
    #[serde(default)]
    end_hex: Bound,
    #[serde(default)]
    prefix: Bound,
    #[serde(default)]
    prefix_hex: Bound,
    limit: Option<u32>,
    reverse: Option<bool>,
    new_name: Option<String>,
    lease: Option<u64>,
    keep: Option<bool>,
    ttl_ms: Option<u64>,
}

/// A field that limits a range.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(from = "Option<String>", untagged)]
enum Bound {
    #[default]
    Omitted,
    /// Tools such as jq write this for a value that they lack.
    Null,
    Text(String),
}

impl From<Option<String>> for Bound {
    fn from(text: Option<String>) -> Bound {
        text.map_or(Bound::Null, Bound::Text)
    }
}

impl Bound {
    fn take(&mut self) -> Option<String> {
        match std::mem::take(self) {
            Bound::Text(text) => Some(text),
            Bound::Omitted | Bound::Null => None,
        }
    }
}

fn required(name: &str, text: Option<String>, hex: Option<String>) -> Result<Vec<u8>, String> {
    from_json(name, text, hex)?.ok_or_else(|| format!("`{name}` (or `{name}_hex`) is missing"))
}

/// Whether a field is given, in either form, and has no bytes.
fn is_empty(text: &Bound, hex: &Bound) -> bool {
    let has_no_bytes = |form: &Bound| matches!(form, Bound::Text(given) if given.is_empty());
    has_no_bytes(text) || has_no_bytes(hex)
}

/// Whether a field is null in one form, and has no value in the other.
fn is_null(text: &Bound, hex: &Bound) -> bool {
    matches!(
        (text, hex),
        (Bound::Null, Bound::Null | Bound::Omitted) | (Bound::Omitted, Bound::Null)
    )
}

impl Description {
    pub fn into_txn(self) -> Result<Txn, String> {
        let mut txn = Txn::new();
        for guard in self.guards.entries("guards")? {
            txn = txn.when(guard);
        }
        for operation in self.operations.entries("operations")? {
            txn = txn.then(operation);
        }
        for operation in self.otherwise.entries("otherwise")? {
            txn = txn.or_else(operation);
        }
        Ok(txn)
    }
}

impl Form for GuardForm {
    type Converted = Guard;

    fn convert(self) -> Result<Guard, String> {
        let tree = self.tree;
        let key = required("key", self.key, self.key_hex)?;
        let version = |form| match form {
            VersionForm::Equal(version) => Guard::version(&tree, &key, Compare::Equal, version),
            VersionForm::NotEqual(version) => {
                Guard::version(&tree, &key, Compare::NotEqual, version)
            }
            VersionForm::Less(version) => Guard::version(&tree, &key, Compare::Less, version),
            VersionForm::Greater(version) => Guard::version(&tree, &key, Compare::Greater, version),
        };
        let given = [
            self.exists.map(|exists| {
                if exists {
                    Guard::exists(&tree, &key)
                } else {
                    Guard::missing(&tree, &key)
                }
            }),
            from_json("value", self.value, self.value_hex)?
                .map(|value| Guard::value(&tree, &key, value)),
            self.version.map(version),
            from_json("has_value", self.has_value, self.has_value_hex)?
                .map(|value| Guard::has_value(&tree, &key, value)),
            from_json("lacks_value", self.lacks_value, self.lacks_value_hex)?
                .map(|value| Guard::lacks_value(&tree, &key, value)),
        ];
        let mut given = given.into_iter().flatten();
        let first = given.next();
        let second = given.next();
        match (first, second) {
            (Some(only), None) => Ok(only),
            _ => Err(
                "a guard needs exactly one of `exists`, `value`, `version`, `has_value` and \
                 `lacks_value`"
                    .to_owned(),
            ),
        }
    }
}

impl Form for OperationForm {
    type Converted = Op;

    fn convert(mut self) -> Result<Op, String> {
        let (name, op, unused) = match &mut self {
            Self::Put(f) => ("put", f.put()?, f),
            Self::Delete(f) => ("delete", Op::delete(f.tree(), f.key()?), f),
            Self::DeleteRange(f) => (
                "delete_range",
                Op::delete_range(f.tree(), f.range_to_delete()?),
                f,
            ),
            Self::Get(f) => ("get", Op::get(f.tree(), f.key()?), f),
            Self::Scan(f) => {
                let limit = f.limit.take().and_then(NonZeroU32::new);
                let reverse = f.reverse.take() == Some(true);
                ("scan", Op::scan(f.tree(), f.range()?, limit, reverse), f)
            }
            Self::Add(f) => ("add", f.add()?, f),
            Self::PutNext(f) => {
                let prefix = required("prefix", f.prefix.take(), f.prefix_hex.take())?;
                ("put_next", Op::put_next(f.tree(), prefix, f.value()?), f)
            }
            Self::PutLeased(f) => {
                let lease = f.lease.take().ok_or("`lease` is missing")?;
                (
                    "put_leased",
                    Op::put_leased(f.tree(), f.key()?, f.value()?, lease),
                    f,
                )
            }
            Self::KeepPrevious(f) => (
                "keep_previous",
                Op::keep_previous(f.tree(), f.keep.take().ok_or("`keep` is missing")?),
                f,
            ),
            Self::AddValue(f) => (
                "add_value",
                Op::add_value(f.tree(), f.key()?, f.value()?),
                f,
            ),
            Self::RemoveValue(f) => (
                "remove_value",
                Op::remove_value(f.tree(), f.key()?, f.value()?),
                f,
            ),
            Self::RemoveValues(f) => (
                "remove_values",
                Op::remove_values(f.tree(), f.key()?, f.range_to_delete()?),
                f,
            ),
            Self::GetValues(f) => {
                let limit = f.limit.take().and_then(NonZeroU32::new);
                let reverse = f.reverse.take() == Some(true);
                (
                    "get_values",
                    Op::get_values(f.tree(), f.key()?, f.range()?, limit, reverse),
                    f,
                )
            }
            Self::CreateTree(f) => ("create_tree", Op::create_tree(f.tree()), f),
            Self::DropTree(f) => ("drop_tree", Op::drop_tree(f.tree()), f),
            Self::RenameTree(f) => (
                "rename_tree",
                Op::rename_tree(f.tree(), f.new_name.take().ok_or("`new_name` is missing")?),
                f,
            ),
        };
        let unused = json!(unused);
        let mut fields = unused.as_object().into_iter().flatten();
        match fields.find(|(_, value)| !value.is_null()) {
            Some((field, _)) => Err(format!("`{name}` takes no `{field}`")),
            None => Ok(op),
        }
    }
}

impl OperationFields {
    fn put(&mut self) -> Result<Op, String> {
        let tree = self.tree();
        let key = self.key()?;
        let value = self.value()?;
        let tree_must_exist = self.tree_must_exist.take() == Some(true);
        match self.ttl()? {
            Some(_) if tree_must_exist => Err("`ttl_ms` excludes `tree_must_exist`".to_owned()),
            Some(ttl) => Ok(Op::put_expiring(tree, key, value, ttl)),
            None if tree_must_exist => Ok(Op::put_existing_tree(tree, key, value)),
            None => Ok(Op::put(tree, key, value)),
        }
    }

    fn add(&mut self) -> Result<Op, String> {
        let tree = self.tree();
        let key = self.key()?;
        let amount = self.amount.take().ok_or("`amount` is missing")?;
        match self.ttl()? {
            Some(ttl) => Ok(Op::add_expiring(tree, key, amount, ttl)),
            None => Ok(Op::add(tree, key, amount)),
        }
    }

    fn ttl(&mut self) -> Result<Option<Duration>, String> {
        match self.ttl_ms.take() {
            Some(0) => Err("`ttl_ms` is 0; omit it for a key that does not expire".to_owned()),
            millis => Ok(millis.map(Duration::from_millis)),
        }
    }

    fn tree(&mut self) -> String {
        std::mem::take(&mut self.tree)
    }

    fn key(&mut self) -> Result<Vec<u8>, String> {
        required("key", self.key.take(), self.key_hex.take())
    }

    fn value(&mut self) -> Result<Vec<u8>, String> {
        required("value", self.value.take(), self.value_hex.take())
    }

    /// As [`Self::range`], but refuses an empty upper bound, which a node would take as none. It
    /// also refuses null bounds that would select everything.
    fn range_to_delete(&mut self) -> Result<Range, String> {
        if is_empty(&self.end, &self.end_hex) {
            return Err(
                "`end` is empty; give it a value, or omit it to delete to the end".to_owned(),
            );
        }
        let null = self
            .bounds()
            .into_iter()
            .rfind(|(_, text, hex)| is_null(text, hex));
        let Some((name, ..)) = null else {
            return self.range();
        };
        let range = self.range()?;
        if range == Range::default() {
            return Err(format!(
                "`{name}` is null; give it a value, or omit all bounds to delete everything"
            ));
        }
        if name != "prefix" && range.prefix.is_empty() {
            warn(&format!("`{name}` is null, so it does not limit its range"));
        }
        Ok(range)
    }

    /// Each bound's name, with its two forms.
    fn bounds(&self) -> [(&'static str, &Bound, &Bound); 3] {
        [
            ("prefix", &self.prefix, &self.prefix_hex),
            ("start", &self.start, &self.start_hex),
            ("end", &self.end, &self.end_hex),
        ]
    }

    fn range(&mut self) -> Result<Range, String> {
        for (name, text, hex) in self.bounds() {
            if is_empty(text, hex) {
                warn(&format!(
                    "`{name}` is empty, so it does not limit its range"
                ));
            }
        }
        let start =
            from_json("start", self.start.take(), self.start_hex.take())?.unwrap_or_default();
        let end = from_json("end", self.end.take(), self.end_hex.take())?.unwrap_or_default();
        let prefix =
            from_json("prefix", self.prefix.take(), self.prefix_hex.take())?.unwrap_or_default();
        let bounded = !start.is_empty() || !end.is_empty();
        if bounded && !prefix.is_empty() {
            return Err("`prefix` excludes `start` and `end`".to_owned());
        }
        Ok(Range {
            start: start.into(),
            end: end.into(),
            prefix: prefix.into(),
        })
    }
}

/// The output of `calamus txn`.
pub(super) fn answer(done: &Committed, hex: bool) -> impl Serialize {
    let mut document = committed_json(done.txn_id, (done.attempts, done.unknown_attempts));
    document["guards_held"] = done.guards_held.into();
    document["results"] = Value::Null;
    if done.results_dropped {
        document["results_dropped"] = true.into();
    }
    Answer {
        document,
        results: Results { done, hex },
    }
}

/// The field `results` of the document only marks their place.
struct Answer<'a> {
    document: Value,
    results: Results<'a>,
}

impl Serialize for Answer<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        for (name, value) in self.document.as_object().into_iter().flatten() {
            if name == "results" {
                object.serialize_entry(name, &self.results)?;
            } else {
                object.serialize_entry(name, value)?;
            }
        }
        object.end()
    }
}

struct Results<'a> {
    done: &'a Committed,
    hex: bool,
}

impl Serialize for Results<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let indexes = 0..self.done.results.len();
        serializer.collect_seq(
            indexes.map(|index| self.done.result(index).map(|one| result(one, self.hex))),
        )
    }
}

fn result(result: OpResult, hex: bool) -> Value {
    let entry = |entry| entry_json(&entry, false, hex);
    match result {
        OpResult::Put {
            previous_version: old,
        } => json!({ "put": { "previous_version": old.unwrap_or(0) } }),
        OpResult::Delete {
            previous_version: old,
        } => json!({ "delete": { "previous_version": old.unwrap_or(0) } }),
        OpResult::DeleteRange { deleted } => json!({ "delete_range": { "deleted": deleted } }),
        OpResult::Get(found) => json!({ "get": found.map(entry) }),
        OpResult::Scan { entries, more } => {
            let entries: Value = entries.into_iter().map(entry).collect();
            json!({ "scan": { "entries": entries, "more": more } })
        }
        OpResult::Add { value } => json!({ "add": { "value": value } }),
        OpResult::PutNext { key, number } => {
            json!({ "put_next": with_bytes(json!({ "number": number }), "key", &key, hex) })
        }
        OpResult::Tree { changed } => json!({ "tree": { "changed": changed } }),
        OpResult::ValuesChanged { count } => json!({ "values_changed": { "count": count } }),
        OpResult::Values { found, more } => {
            let values: Value = found
                .values
                .iter()
                .map(|value| with_bytes(json!({}), "value", value, hex))
                .collect();
            json!({
                "get_values": {
                    "values": values,
                    "more": more,
                    "count": found.count,
                    "version": found.version,
                },
            })
        }
        _ => Value::Null,
    }
}
