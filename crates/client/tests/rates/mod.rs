//! Tests of the parsers for transfer rates and digests.

use palyra_client::blob::{Rate, digest_text, parse_digest};

fn read(typed: &str) -> Result<Option<u64>, &'static str> {
    typed.parse().map(Rate::bytes_per_second)
}

#[test]
fn rate_accepts_the_usual_spellings_and_refuses_unclear_ones() {
    for (spellings, bytes) in [
        (
            "2MB/s|2 mb/s|2MB|2MBps|2000kB/sec|16Mbit/s|16 mbps|16Mbits/s|0.002GB/s|2000000",
            2_000_000,
        ),
        ("2MiB/s|2m|2M/s|2Mi| 2048 KiB/s\r\n", 2 << 20),
        ("500k|500K|512000B/s", 512_000),
        ("1.5kB|12kbit", 1_500),
    ] {
        for typed in spellings.split('|') {
            assert_eq!(read(typed), Ok(Some(bytes)), "{typed}");
        }
    }
    for typed in ["none", "Unlimited", "0"] {
        assert_eq!(read(typed), Ok(None));
    }
    for typed in "|2|0MB/s|10Mb/s|1,5MB|1.2.3M|-1M|2MB/h|M|2é|18446744073709551615G".split('|') {
        assert!(read(typed).is_err(), "{typed}");
    }
}

#[test]
fn random_text_never_gives_a_panic_or_a_rate_below_the_minimum() {
    let parts: Vec<&str> = "0|7|9999999999|0000000000000|.|k|M|G|i|B|b|it|ps|/s| |İ"
        .split('|')
        .collect();
    let mut seed = 0x2545_f491_4f6c_dd1d_u64;
    let mut next = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(seed >> 40).unwrap() % bound
    };
    for _ in 0..20_000 {
        let typed: String = (0..next(8)).map(|_| parts[next(parts.len())]).collect();
        assert!(
            read(&typed).ok().flatten().is_none_or(|rate| rate >= 1_000),
            "{typed}"
        );
        assert!(parse_digest(&typed).is_err());
    }
    let text = digest_text(&[0xab; 32]);
    assert_eq!(
        parse_digest(&format!(" SHA256:{}\r\n", text.to_uppercase())),
        Ok([0xab; 32])
    );
}
