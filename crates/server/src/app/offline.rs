//! `palyrad journal-verify`: checks the journal in the data directory of a stopped replica.
//!
//! It uses no network. Opening the database replays its write-ahead log, so copy a directory before investigating it.
//! The database lock keeps other processes out.

use std::ops::ControlFlow;
use std::path::Path;

use palyra_pki::layout;
use palyra_replica::View;
use palyra_state::{Cursor, Digest, journal};
use palyra_storage::{Engine, EngineError, Family, Options, RocksEngine, Snapshot};
use serde_json::json;

use crate::base::exit::{Code, Failure};

/// Verifies the journal in a data directory and prints the result as JSON or text.
///
/// # Errors
/// [`Code::Precondition`] if the directory cannot be opened, [`Code::Problems`] if the journal is not intact.
pub(crate) fn verify_journal(data_dir: &Path, as_json: bool) -> Result<(), Failure> {
    let db = data_dir.join(layout::DB);
    if !db.is_dir() {
        let message = format!(
            "{} is not a replica's data directory: it has no {}",
            data_dir.display(),
            layout::DB
        );
        return Err(Failure::new(Code::Precondition, message));
    }
    let verification = match examine(&db) {
        Ok(verification) => verification,
        Err(error @ EngineError::Corrupt { .. }) => Err((None, error.to_string())),
        Err(error) => return Err(Failure::new(Code::Precondition, error)),
    };
    report(verification, as_json)
}

type Verification = Result<journal::Summary, (Option<Cursor>, String)>;

fn examine(db: &Path) -> Result<Verification, EngineError> {
    let engine = match RocksEngine::open(db, Options::default()) {
        // The disk may be full or mounted read-only.
        Err(EngineError::Full { .. } | EngineError::Io { .. }) => {
            RocksEngine::open_read_only(db, Options::default())
        }
        opened => opened,
    }?;
    // Verify every block's checksum first, so later reads cannot fail halfway. Include the Raft log: it holds the same
    // data, and the check must detect a change anywhere in the directory.
    for family in Family::ALL {
        engine.scan(family, &[], &[0xff; 8], &mut |_, _| ControlFlow::Continue(()))?;
    }
    let pinned: &dyn Engine = &engine;
    let view = match View::of(pinned) {
        Ok(view) => view,
        Err(error) => return Ok(Err((None, error.to_string()))),
    };
    Ok(journal::verify_all(&view).map_err(|broken| (Some(broken.cursor), broken.to_string())))
}

fn report(verification: Verification, as_json: bool) -> Result<(), Failure> {
    let place = |cursor: Cursor| json!({ "index": cursor.index, "ordinal": cursor.ordinal });
    let audit_head = verification
        .as_ref()
        .map_or(Digest::ZERO, |summary| summary.audit_head);
    let (mut value, mut sentence, intact) = match verification {
        Ok(summary) => (
            json!({
                "intact": true,
                "rows": summary.rows,
                "first": place(summary.first),
                "last": place(summary.last),
                "head": summary.head.to_string(),
            }),
            format!(
                "the journal is intact: {} rows, head {}",
                summary.rows, summary.head
            ),
            true,
        ),
        Err((cursor, problem)) => (
            json!({ "intact": false, "broken_at": cursor.map(place), "problem": problem }),
            format!("the journal is BROKEN: {problem}"),
            false,
        ),
    };
    if audit_head != Digest::ZERO {
        value["audit_head"] = audit_head.to_string().into();
        sentence += &format!(", audit head {audit_head}");
    }
    value.sort_all_objects();
    println!("{}", if as_json { value.to_string() } else { sentence });
    if intact {
        Ok(())
    } else {
        Err(Failure::new(Code::Problems, "the journal is not intact"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_verify_rejects_a_directory_without_a_database() {
        let dir = tempfile::tempdir().unwrap();
        let failure = verify_journal(dir.path(), true).unwrap_err();
        assert!(
            failure.to_string().contains("not a replica's data directory"),
            "{failure}"
        );
    }

    #[test]
    fn journal_verify_detects_a_flipped_byte_in_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join(layout::DB);
        {
            let engine = RocksEngine::open(&db, Options::default()).unwrap();
            let mut batch = palyra_storage::Batch::new();
            // Use a tag that belongs to no table, so the bytes are never decoded.
            batch.put(Family::State, vec![0, 0, 0, 0, 0xfe], vec![7; 4096]);
            engine.write(batch).unwrap();
            engine.sync().unwrap();
        }
        verify_journal(dir.path(), false).unwrap();
        flip_a_byte(&db);
        assert!(verify_journal(dir.path(), true).is_err());
    }

    /// Flips a byte in the middle of the largest file that holds data.
    fn flip_a_byte(db: &Path) {
        let data = |name: &str| name.ends_with(".sst") || name.ends_with(".log");
        let mut files: Vec<_> = std::fs::read_dir(db)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        files.retain(|path| data(&path.to_string_lossy()));
        files.sort_by_key(|path| std::fs::metadata(path).unwrap().len());
        let path = files.last().unwrap();
        let mut bytes = std::fs::read(path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }
}
