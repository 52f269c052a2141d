//! Slots around changes of the clocks, and rhythms as people write them.

use jiff::Timestamp;

use crate::Rhythm;

fn ms(text: &str) -> u64 {
    text.parse::<Timestamp>().unwrap().as_millisecond() as u64
}

#[test]
fn slots_are_those_of_the_golden_table() {
    let rows: Vec<_> = include_str!("../tests/slots.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert!(rows.len() > 100);
    for row in rows {
        let [zone, text, after, slots] = row.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let (rhythm, wanted) = (
            Rhythm::parse(text, zone).unwrap(),
            slots.split(' ').map(ms).collect::<Vec<_>>(),
        );
        assert_eq!(
            rhythm.after(ms(after) + 1).take(3).collect::<Vec<_>>(),
            wanted,
            "{row}"
        );
        assert_eq!(rhythm.newest(wanted[0], wanted[2] - 1), (wanted[1], 1), "{row}");
    }
}

#[test]
fn odd_slots_are_marked() {
    let rhythm = Rhythm::parse("30 2 * * *", "Europe/Prague").unwrap();
    let marks = ["03-28T03:00+02", "03-29T02:30+02", "10-31T02:30+02"]
        .map(|at| rhythm.oddity(ms(&format!("2027-{at}"))));
    assert_eq!(
        marks,
        [
            Some("moved: the clocks skip its time"),
            None,
            Some("this time comes twice: the first")
        ]
    );
}

#[test]
fn an_outage_of_years_ends_at_its_newest_slot() {
    let (first, newest) = (ms("2027-01-01T00:00Z"), ms("2031-01-01T00:00Z"));
    for (text, missed) in [("* * * * *", 10_080), ("@every 1m", 1_461 * 1_440)] {
        assert_eq!(
            Rhythm::parse(text, "").unwrap().newest(first, newest + 59_999),
            (newest, missed)
        );
    }
}

#[test]
fn other_spellings_mean_the_same_and_mistakes_are_named() {
    let york = "America/New_York";
    for (text, zone) in [
        ("@Weekly", york),
        ("\u{feff} 0\t0 * * Sun\r\n", " america/new york"),
        ("0 0 ? * 7", york),
        ("CRON_TZ=America/New_York 0 0 * * 0", ""),
    ] {
        let rhythm = Rhythm::parse(text, zone).unwrap();
        assert_eq!(
            (rhythm.next_after(ms("2027-01-01T00:00Z")), rhythm.zone_name()),
            (Some(ms("2027-01-03T05:00Z")), york)
        );
    }
    for (text, zone, cause) in [
        ("0 0 30 2 *", "", "no day"),
        ("0 0 0 * * *", "", "not 6"),
        ("@every 1s", "", "10s"),
        ("@daily", "Mars", "unknown"),
        ("0 0 * * 1–5", "", "ASCII"),
        ("TZ=UTC @daily", york, "two"),
    ] {
        assert!(Rhythm::parse(text, zone).unwrap_err().contains(cause), "{text}");
    }
}
