//! A private file that gets its name only when it is complete, so that an interrupted command
//! leaves nothing.
//!
//! The file is created without a name (`O_TMPFILE`), and the kernel frees it however the process
//! ends. A link cannot replace a file, so the complete file is first linked as `PREFIXrandom.part`
//! and then renamed. A file system that cannot link it, such as NFS, gets a copy under that name
//! instead. The `.part` file is locked, and the next command removes those that are not.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use calamus_disk::private;
use calamus_host::scratch::{is_of_this_user, lock_unused};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::{Builder, NamedTempFile};

const SUFFIX: &str = ".part";
/// The letters and digits in the random part of a name. They are so many that no file of the user's
/// has such a name.
const RANDOM_BYTES: usize = 24;

pub(super) struct UnnamedFile {
    file: File,
    folder: PathBuf,
    prefix: &'static str,
}

impl UnnamedFile {
    /// Creates the file on the file system of `folder`, and removes the abandoned `.part` files
    /// with this prefix there.
    pub fn create(folder: &Path, prefix: &'static str) -> io::Result<UnnamedFile> {
        remove_abandoned(folder, prefix);
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = match rustix::fs::open(folder, flags, Mode::from_raw_mode(private::FILE_MODE)) {
            Ok(descriptor) => File::from(descriptor),
            Err(_) => tempfile::tempfile_in(folder)?,
        };
        // Without locks, no other process can lock the file either, so none removes it.
        let _ = file.try_lock();
        Ok(UnnamedFile {
            file,
            folder: folder.to_owned(),
            prefix,
        })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file and gives it a name in its folder. Does not sync the folder.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if `path` exists and `overwrite` is off. Also fails if the
    /// disk does.
    pub fn publish(self, path: &Path, overwrite: bool) -> io::Result<()> {
        self.file.sync_all()?;
        let part = self.link().or_else(|_| self.copy())?;
        let renamed = if overwrite {
            part.persist(path)
        } else {
            part.persist_noclobber(path)
        };
        renamed.map(drop).map_err(|failed| failed.error)
    }

    fn names(&self) -> Builder<'static, 'static> {
        let mut names = Builder::new();
        names
            .prefix(self.prefix)
            .rand_bytes(RANDOM_BYTES)
            .suffix(SUFFIX);
        names
    }

    fn link(&self) -> io::Result<NamedTempFile> {
        let source = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        self.names().make_in(&self.folder, |name| {
            let file = self.file.try_clone()?;
            rustix::fs::linkat(CWD, &source, CWD, name, AtFlags::SYMLINK_FOLLOW)?;
            Ok(file)
        })
    }

    fn copy(&self) -> io::Result<NamedTempFile> {
        let part = self.names().tempfile_in(&self.folder)?;
        let _ = part.as_file().try_lock();
        let mut source = &self.file;
        source.rewind()?;
        io::copy(&mut source, &mut part.as_file())?;
        part.as_file().sync_all()?;
        Ok(part)
    }
}

fn is_random_part(text: &str) -> bool {
    text.len() == RANDOM_BYTES && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

fn remove_abandoned(folder: &Path, prefix: &str) {
    let Ok(entries) = fs::read_dir(folder) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let random = name
            .to_str()
            .and_then(|name| name.strip_prefix(prefix)?.strip_suffix(SUFFIX));
        if !random.is_some_and(is_random_part) {
            continue;
        }
        // A copy is locked before its first byte is written.
        let is_own = entry
            .metadata()
            .is_ok_and(|found| found.is_file() && found.len() > 0 && is_of_this_user(&found));
        if is_own && lock_unused(&entry.path()).is_some() {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_file_has_no_name_until_it_is_published_and_is_private() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("done");
        let written = |text: &str| {
            let unnamed = UnnamedFile::create(folder.path(), "test-").unwrap();
            unnamed.file().write_all(text.as_bytes()).unwrap();
            unnamed
        };
        let first = written("first");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        first.publish(&path, false).unwrap();
        assert_eq!(
            written("second").publish(&path, false).unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        written("third").publish(&path, true).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "third");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_copy_is_kept_while_it_is_in_use_and_an_abandoned_one_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let unnamed = UnnamedFile::create(folder.path(), "test-").unwrap();
        unnamed.file().write_all(b"bytes").unwrap();
        let copy = unnamed.copy().unwrap();
        let abandoned = folder.path().join("test-a1B2c3d4E5f6g7H8i9J0k1L2.part");
        let foreign = folder.path().join("test-monday.part");
        fs::write(&abandoned, "x").unwrap();
        fs::write(&foreign, "x").unwrap();
        UnnamedFile::create(folder.path(), "test-").unwrap();
        assert_eq!(fs::read(copy.path()).unwrap(), b"bytes");
        assert!(!abandoned.exists() && foreign.exists());
    }
}
