//! The workload for crash tests: numbered batches, from which a test can tell which ones survived.

use std::ops::ControlFlow;

use palyra_storage::{Batch, Engine, Family};

/// Builds batch `number`, which writes to all families and sometimes purges old log entries. After a crash, all three
/// families must show the same last batch.
pub(crate) fn batch(number: u64) -> Batch {
    let mut batch = Batch::new();
    batch.put(Family::Meta, "count", number.to_be_bytes().to_vec());
    batch.put(
        Family::Log,
        number.to_be_bytes().to_vec(),
        vec![number as u8; (number % 700) as usize],
    );
    batch.put(
        Family::State,
        format!("k{}", number % 50),
        number.to_be_bytes().to_vec(),
    );
    if number.is_multiple_of(20) {
        batch.delete_range(
            Family::Log,
            0_u64.to_be_bytes().to_vec(),
            (number - 10).to_be_bytes().to_vec(),
        );
    }
    batch
}

/// Returns the number of the last surviving batch, after checking that it and all earlier batches are complete.
pub(crate) fn survived(engine: &dyn Engine) -> u64 {
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap());
    let count = engine
        .get(Family::Meta, b"count")
        .unwrap()
        .map_or(0, |bytes| number(&bytes));
    let mut log = Vec::new();
    let collect = &mut |key: &[u8], value: &[u8]| {
        let index = number(key);
        assert_eq!(value, vec![index as u8; (index % 700) as usize], "entry {index}");
        log.push(index);
        ControlFlow::Continue(())
    };
    engine.scan(Family::Log, b"", &[0xff; 9], collect).unwrap();
    let first = (count / 20 * 20).saturating_sub(10).max(1);
    assert_eq!(
        log,
        (first..=count).collect::<Vec<_>>(),
        "the log of batch {count}"
    );
    for slot in 0..50 {
        let latest = (1..=count).rev().find(|number| number % 50 == slot);
        let found = engine.get(Family::State, format!("k{slot}").as_bytes()).unwrap();
        assert_eq!(
            found.map(|bytes| number(&bytes)),
            latest,
            "the state of batch {count}, slot {slot}"
        );
    }
    count
}
