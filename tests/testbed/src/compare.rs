//! Compares the data files of nodes that may have stopped at different transactions.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use calamus_harness::compare::{data_file, difference};
use calamus_harness::{Context, Error, Result};

/// The place of the last transaction's id. See `engine/src/tree/page/superblock.rs`.
const TXN_ID_OFFSET: u64 = 32;

/// Requires equal files of the nodes that have stopped at the same transaction. Returns the number
/// of different transactions.
pub fn compare(directories: &[PathBuf]) -> Result<usize> {
    let mut files: BTreeMap<u64, PathBuf> = BTreeMap::new();
    for directory in directories {
        let file = data_file(directory).context(directory.display())?;
        let txn_id = last_txn_id(&file).context(file.display())?;
        if let Some(other) = files.get(&txn_id)
            && let Some(difference) = difference(other, &file)?
        {
            return Err(Error::new(format!("at transaction {txn_id}, {difference}")));
        }
        files.insert(txn_id, file);
    }
    Ok(files.len())
}

fn last_txn_id(file: &Path) -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    File::open(file)?.read_exact_at(&mut bytes, TXN_ID_OFFSET)?;
    Ok(u64::from_le_bytes(bytes))
}
