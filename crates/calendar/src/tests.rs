//! Tests occurrences around daylight saving changes, and the parsing of expressions as people write them.

use jiff::Timestamp;

use crate::Expression;

fn ms(text: &str) -> u64 {
    text.parse::<Timestamp>().unwrap().as_millisecond() as u64
}

#[test]
fn schedule_occurrences_match_the_expected_table() {
    let rows: Vec<_> = include_str!("../tests/slots.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert!(rows.len() > 100);
    for row in rows {
        let [zone, text, after, occurrences] = row.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let (expression, wanted) = (
            Expression::parse(text, zone).unwrap(),
            occurrences.split(' ').map(ms).collect::<Vec<_>>(),
        );
        assert_eq!(
            expression.after(ms(after) + 1).take(3).collect::<Vec<_>>(),
            wanted,
            "{row}"
        );
        assert_eq!(
            expression.newest(wanted[0], wanted[2] - 1),
            (wanted[1], 1),
            "{row}"
        );
    }
}

/// Later versions of `croner` end the first expression's step at Saturday, and refuse the second expression.
#[test]
fn stored_expressions_keep_the_meaning_that_released_versions_gave_them() {
    let after = ms("2027-01-01T12:00Z");
    for (text, next) in [
        ("0 0 * * 5/2", "2027-01-03T00:00Z"),
        ("0 0 * * 5LL", "2027-01-29T00:00Z"),
    ] {
        let expression = Expression::parse(text, "").unwrap();
        assert_eq!(expression.next_after(after), Some(ms(next)), "{text}");
    }
}

#[test]
fn occurrences_affected_by_daylight_saving_are_marked() {
    let expression = Expression::parse("30 2 * * *", "Europe/Prague").unwrap();
    let marks = ["03-28T03:00+02", "03-29T02:30+02", "10-31T02:30+02"]
        .map(|at| expression.oddity(ms(&format!("2027-{at}"))));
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
fn long_outage_returns_the_latest_occurrence_and_the_number_missed() {
    let (first, newest) = (ms("2027-01-01T00:00Z"), ms("2031-01-01T00:00Z"));
    for (text, missed) in [("* * * * *", 10_080), ("@every 1m", 1_461 * 1_440)] {
        assert_eq!(
            Expression::parse(text, "")
                .unwrap()
                .newest(first, newest + 59_999),
            (newest, missed)
        );
    }
}

#[test]
fn schedule_parser_accepts_alternative_spellings_and_explains_errors() {
    let york = "America/New_York";
    for (text, zone) in [
        ("@Weekly", york),
        ("\u{feff} 0\t0 * * Sun\r\n", " america/new york"),
        ("0 0 ? * 7", york),
        ("CRON_TZ=America/New_York 0 0 * * 0", ""),
    ] {
        let expression = Expression::parse(text, zone).unwrap();
        assert_eq!(
            (
                expression.next_after(ms("2027-01-01T00:00Z")),
                expression.zone_name()
            ),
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
        assert!(
            Expression::parse(text, zone).unwrap_err().contains(cause),
            "{text}"
        );
    }
}

#[test]
fn cron_parse_error_shows_the_bad_field_and_a_fix() {
    #[rustfmt::skip]
    let rows = [
        ("0 24 * * *", "the hour field `24`: it is out of range: use 0 to 23 (midnight is 0)"),
        ("5,60 * * * *", "the minute field `60`: it is out of range: use 0 to 59"),
        ("0 0 0 * *", "the day field `0`: it is out of range: use 1 to 31"),
        ("0 0 1 1-13 *", "the month field `1-13`: it is out of range: use 1 to 12, or jan to dec"),
        ("0 0 * * 8", "the weekday field `8`: it is out of range: use 0 to 7"),
        ("0 22-2 * * *", "the hour field `22-2`: a range cannot wrap around: write 22-23,0-2"),
        ("0 0 * * Fri-Mon", "the weekday field `Fri-Mon`: a range cannot wrap around: write 5-6,0-1"),
        ("0 0 1 nov-feb *", "write 11-12,1-2"),
        ("*/0 * * * *", "the minute field `*/0`: the step"),
        ("1,,2 * * * *", "the minute field `1,,2`: its list has an empty entry"),
        ("H/15 * * * *", "the minute field `H/15`: the H of Jenkins"),
        ("0 H(0-7) * * *", "the hour field `H(0-7)`: the H of Jenkins"),
        ("0~30 * * * *", "random values"),
        ("0 ? * * *", "the hour field `?`: ? is valid only"),
        ("0 0 * * mon#6", "such as mon#2"),
        ("0 0 * * Monday", "the weekday field `Monday`: use 0 to 7, or sun to sat"),
        ("0 15 10 ? * MON-FRI", "Quartz or Spring, and write `15 10 ? * MON-FRI`"),
        ("0 0 12 * * ? 2030", "write `0 12 * * ?`"),
        ("0 18 ? * MON-FRI *", "leave out the year, and write `0 18 ? * MON-FRI`"),
        ("0 2 * * * /usr/bin/backup", "leave out the command, and write `0 2 * * *`"),
        ("daily", "write @daily"),
        ("10m", "--every 10m"),
        ("@reboot", "`@reboot` is not supported"),
        ("@nightly", "`@nightly` is unknown"),
        ("@every 400d", "`400d` is out of range"),
        ("0 0 31 4 *", "`31 4 *`"),
        ("CRON_TZ=Prague @daily", "`Prague` is unknown: write Europe/Prague"),
        ("CRON_TZ=UTC+2 @daily", "offsets are not supported"),
    ];
    for (text, wanted) in rows {
        let cause = Expression::parse(text, "").unwrap_err();
        assert!(cause.contains(wanted), "{text}: {cause}");
    }
    let cause = crate::zone("W. Europe Standard Time").unwrap_err();
    assert!(cause.contains("Windows"), "{cause}");
}

#[test]
fn misleading_cron_expression_gets_a_warning() {
    #[rustfmt::skip]
    let rows = [
        ("*/90 * * * *", "", "matches only minute 0. For equal intervals use --every 90m"),
        ("0 */36 * * *", "", "matches only hour 0. For equal intervals use --every 36h"),
        ("10-20/30 * * * *", "", "matches only minute 10"),
        ("0 0 */45 * *", "", "matches only day 1"),
        ("0 0 1 */18 *", "", "matches only month 1"),
        ("*/45 * * * *", "", "starts again at minute 0 in each hour"),
        ("0 1-23/5 * * *", "", "starts again at hour 1 in each day"),
        ("0 0 */2 * *", "", "--every 2d"),
        ("0 0 * * */2", "", "in each week"),
        ("0 4 1-7 * */7", "", "write the weekday as `+*/7`"),
        ("0 0 */1 * 1", "", "write the weekday as `+1`"),
        ("@every 1d", "Asia/Tokyo", "Asia/Tokyo has no effect"),
        ("CRON_TZ=Asia/Tokyo every 1d", "", "--cron @daily"),
    ];
    let notes = |text, zone| {
        let expression = Expression::parse(text, zone).unwrap();
        crate::notes(expression.text(), expression.zone_name())
    };
    for (text, zone, wanted) in rows {
        let found = notes(text, zone);
        assert!(found.len() == 1 && found[0].contains(wanted), "{text}: {found:?}");
    }
    #[rustfmt::skip]
    let plain = [
        "*/15 */6 * */3 *", "*/60 */24 * * *", "5/10 9-17/3 * * mon-fri", "0 0 1,15 * 1", "0 4 1-7 * +*/7",
        "0 0 */1 * ?", "@daily", "@every 90m",
    ];
    for text in plain {
        assert_eq!(notes(text, "utc"), [""; 0], "{text}");
    }
}

#[test]
fn cron_warning_does_not_change_the_schedule_until_its_fix_is_applied() {
    let next = |text| {
        Expression::parse(text, "")
            .unwrap()
            .next_after(ms("2027-01-01T05:00Z"))
    };
    assert_eq!(next("*/90 * * * *"), Some(ms("2027-01-01T06:00Z")));
    assert_eq!(next("0 4 1-7 * */7"), Some(ms("2027-01-02T04:00Z")));
    assert_eq!(next("0 4 1-7 * +*/7"), Some(ms("2027-01-03T04:00Z")));
}

#[test]
fn random_cron_field_either_parses_or_is_named_in_the_error() {
    #[rustfmt::skip]
    let pieces = ["*", "/", "-", ",", "0", "1", "7", "24", "99999", "mon", "dec", "L", "W", "#", "?", "+", "H"];
    let mut seed = 1_u64;
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    for _ in 0..2_000 {
        let field: String = (0..=below(5)).map(|_| pieces[below(pieces.len())]).collect();
        let (mut fields, at) = (["*"; 5], below(5));
        fields[at] = &field;
        let text = fields.join(" ");
        if crate::cron(&text).is_some() {
            assert!(crate::notes(&text.to_lowercase(), "UTC").len() <= 1, "{text}");
        } else {
            let cause = Expression::parse(&text, "").unwrap_err();
            let name = ["minute", "hour", "day", "month", "weekday"][at];
            assert!(
                cause.starts_with(&format!("the {name} field `")),
                "{text}: {cause}"
            );
        }
    }
}
