//! Validates the manifest, which lists the table files, before RocksDB reads it.
//!
//! RocksDB takes a record with a damaged length for the manifest's torn end. It then ignores all later records, and
//! deletes the table files that they added.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs::{self, File};
use std::path::Path;

use super::fragments::{self, Bad};
use crate::error::{EngineError, Result};

/// Checks the manifest that `CURRENT` names. RocksDB itself handles the case that either cannot be opened.
pub(super) fn check(dir: &Path) -> Result<()> {
    let Ok(current) = fs::read_to_string(dir.join("CURRENT")) else {
        return Ok(());
    };
    let name = current.trim_end();
    let Some(mut file) = name
        .starts_with("MANIFEST-")
        .then(|| File::open(dir.join(name)).ok())
        .flatten()
    else {
        return Ok(());
    };
    fragments::check(&mut file, &mut |_, _| Ok(())).map_err(|bad| match bad {
        Bad::Io(error) => EngineError::from_io(dir, "reading the manifest", &error),
        Bad::Damaged(what) | Bad::Missing(what) => EngineError::Corrupt {
            folder: dir.to_owned(),
            cause: format!("{name}: {what}"),
        },
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{Batch, Engine, Family, Options, RocksEngine};

    #[test]
    fn any_flipped_bit_in_the_manifest_is_refused_and_no_table_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(dir.path(), Options::default());
        let mut batch = Batch::new();
        batch.put(Family::State, "key", "value");
        open().unwrap().write(batch).unwrap();
        // Opening moves the batch from the write-ahead log to a table file.
        drop(open().unwrap());

        let current = fs::read_to_string(dir.path().join("CURRENT")).unwrap();
        let path = dir.path().join(current.trim_end());
        let intact = fs::read(&path).unwrap();
        for bit in 0..8 * intact.len() {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            let opened = open();
            assert!(
                matches!(opened, Err(EngineError::Corrupt { .. })),
                "bit {bit}: {opened:?}"
            );
        }
        // A power loss can cut the manifest anywhere.
        for length in 0..=intact.len() {
            fs::write(&path, &intact[..length]).unwrap();
            assert_eq!(check(dir.path()), Ok(()), "cut to {length} bytes");
        }
        let value = open()
            .unwrap()
            .snapshot()
            .unwrap()
            .get(Family::State, b"key")
            .unwrap();
        assert_eq!(value.as_deref(), Some(&b"value"[..]));
    }
}
