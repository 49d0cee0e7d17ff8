//! Tolerates the invisible characters that an editor may add to a password.
//!
//! Whitespace may follow it. A byte order mark may precede it: stored files, repositories and schedules have passwords
//! that include the mark of their password file, which the client removes when it reads that file.

use std::io;

const MARK: char = '\u{feff}';

/// Refuses a password for new keys if nobody could type it. Existing backups with such a password still open.
pub(crate) fn check_new(password: &str) -> io::Result<()> {
    if password.contains('\0') {
        let why =
            "the new password contains a NUL character, so its file is probably in UTF-16; save the file as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(())
}

/// Returns the spellings to try. The exact one comes first, because each attempt derives a key, which is slow.
pub(crate) fn spellings(password: &str) -> Vec<String> {
    let mut spellings = vec![password.to_owned(), format!("{MARK}{password}")];
    spellings.extend(password.strip_prefix(MARK).map(str::to_owned));

    if password.ends_with(char::is_whitespace) {
        let trimmed: Vec<String> = spellings.iter().map(|spelling| spelling.trim_end().to_owned()).collect();
        spellings.extend(trimmed);
    }
    spellings
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Cursor},
        sync::Arc,
    };

    use crate::{BackupRepository, DirectoryStore, ENCRYPTED_BEGINNING, decrypt_backup_file, write_backup_file};

    /// The stored password, the given one, and whether it opens the backup. A schedule may give one with a mark.
    const CASES: [(&str, &str, bool); 5] = [
        ("\u{feff}pw", "pw", true),
        ("\u{feff}pw", "\u{feff}pw", true),
        ("\u{feff}pw", "pw ", true),
        ("pw", "\u{feff}pw", true),
        ("\u{feff}pw", "other", false),
    ];

    #[test]
    fn a_file_opens_with_and_without_a_byte_order_mark() {
        for (stored, given, opens) in CASES {
            let mut file = Vec::new();
            write_backup_file(&mut file, Some(stored), |out| out.write_all(b"state")).unwrap();

            let source = Cursor::new(file.split_off(ENCRYPTED_BEGINNING.len()));
            let read = decrypt_backup_file(Box::new(source), given).and_then(io::read_to_string);
            assert_eq!(read.is_ok_and(|read| read == "state"), opens, "{stored:?}, {given:?}");
        }
    }

    #[test]
    fn a_new_password_cannot_contain_a_nul() {
        let utf16 = "p\0w\0";
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(DirectoryStore(directory.path().to_owned()));

        let mut file = Vec::new();
        let refusals = [
            write_backup_file(&mut file, Some(utf16), |_| Ok(())).err(),
            BackupRepository::open_or_create(store.clone(), Some(utf16)).err(),
            BackupRepository::open_or_create(store, Some("pw")).unwrap().change_password(utf16).err(),
        ];
        assert_eq!(refusals.map(|refusal| refusal.unwrap().kind()), [io::ErrorKind::InvalidInput; 3]);
        assert!(file.is_empty());
    }

    /// HMAC pads its key with zeros, so this opens what "p" has encrypted, unless the NUL is refused.
    #[test]
    fn a_password_with_a_nul_still_opens_its_backups() {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(DirectoryStore(directory.path().to_owned()));
        BackupRepository::open_or_create(store.clone(), Some("p")).unwrap();

        let repository = BackupRepository::open_or_create(store, Some("p\0")).unwrap();
        repository.change_password("new").unwrap();
    }

    #[test]
    fn a_repository_opens_with_and_without_a_byte_order_mark() {
        for (stored, given, opens) in CASES {
            let directory = tempfile::tempdir().unwrap();
            let store = Arc::new(DirectoryStore(directory.path().to_owned()));
            BackupRepository::open_or_create(store.clone(), Some(stored)).unwrap();

            let opened = BackupRepository::open(store, Some(given)).ok();
            let exact = opened.as_ref().and_then(BackupRepository::exact_password);
            assert_eq!(exact, opens.then_some(stored), "{stored:?}, {given:?}");
        }
    }
}
