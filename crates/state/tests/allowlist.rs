//! Tests of the egress allowlist: tables of cases, and properties of the parser and the decision. No URL is fetched.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use palyra_state::allowlist::{Allowlist, Denial, Host, PRIVATE_RANGES, Target};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng};

fn list(private: &[&str]) -> Allowlist {
    let words = |text: &str| text.split_whitespace().map(String::from).collect();
    let list = Allowlist {
        schemes: words("https"),
        hosts: words("api.test 1.1.1.1 2606:4700::1 10.0.0.1 127.0.0.1"),
        dns_suffixes: words("org.test localhost"),
        ports: vec![443, 8443],
        allow_private: words(&private.join(" ")),
        tolerated: words("stats.test 10.9.9.9"),
        ..Allowlist::default()
    };
    list.canonical().unwrap()
}

fn judge(list: &Allowlist, url: &str, answers: &str) -> Result<Target, Denial> {
    let answers: Vec<IpAddr> = answers
        .split_terminator(',')
        .map(|word| word.parse().unwrap())
        .collect();
    let target = Target::from_url(url)?;
    list.judge(&target, &answers)?;
    Ok(target)
}

fn code(decision: Result<Target, Denial>) -> &'static str {
    decision.map_or_else(|denial| denial.code, |_| "yes")
}

/// URL test cases. Each line has a category, the expected decision, and URLs without their `https://` prefix.
const URLS: &str = r"
exact     yes    api.test API.Test. api.test?q api.test#@x.test api.test/@x.test
exact     E1302  test www.api.test api.tes api.test.x.test x.test/api.test x.test#.org.test
suffix    yes    org.test a.b.org.test _srv.org.test r3--a.org.test 1.org.test
suffix    E1302  xorg.test x-org.test org.test.x
labels    E1300  . .org.test a..org.test org.test.. -a.org.test a-.org.test *.org.test ü.org.test /api.test
signs     E1300  api%2Etest x.test\.org.test x.test%00.org.test x.test;.org.test [api.test]
userinfo  E1300  @api.test a:b@api.test api.test@x.test api.test\@x.test api.test:443@x.test
port      yes    api.test:443 api.test:8443 api.test: api.test:0443
port      E1303  api.test:80 api.test:65535
port      E1300  :443 api.test:0 api.test:+443 api.test:65979 api.test:443:443 api.test:0x1bb
ipv4      yes    1.1.1.1 1.1.1.1:8443
ipv4      E1302  11.1.1.1 1.1.1.1.x.test
ipv4      E1300  16843009 0X01010101 01.1.1.1 1.1.257 1.1.1.1. 1.1.1.256 1.1.1.1.1 0x [1.1.1.1]
ipv6      yes    [2606:4700::1] [2606:4700:0:0:0:0:0:0001]:443 [2606:4700::0.0.0.1]
ipv6      E1302  [2606:4700::2] [::ffff:1.1.1.1]
ipv6      E1300  2606:4700::1 [2606:4700::1 [2606:4700::1]443 [2606:4700::1%25a] [] [v1.a]
private   E1304  10.0.0.1 [fd00::1]
loopback  E1305  127.0.0.1 [::1] [::ffff:7f00:1] localhost a.LOCALHOST.
";

/// DNS test cases. Each line has the decision without `allow_private`, the decision with it, and the addresses.
const ANSWERS: &str = "
yes   yes    1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 126.255.255.255 128.0.0.0 169.253.255.255
yes   yes    169.255.0.0 172.15.255.255 172.32.0.0 192.0.1.0 192.0.3.0 192.169.0.0 198.17.255.255 198.20.0.0
yes   yes    223.255.255.255 2001:200:: 2001:db9:: 2003:: ::ffff:9.9.9.9 64:ff9b::9.9.9.9 9.9.9.9,2606:4700::1
E1304 yes    10.0.0.0 10.255.255.255 172.16.0.0 172.31.255.255 192.168.255.255 fc00:: fdff::1 ::ffff:10.0.0.1
E1304 yes    9.9.9.9,10.0.0.1 10.0.0.1,9.9.9.9
E1304 E1304  100.64.0.0 100.127.255.255
E1305 E1305  0.255.255.255 127.255.255.255 169.254.0.0 192.0.0.9 192.0.2.255 192.31.196.1 192.52.193.1 192.88.99.1
E1305 E1305  192.175.48.1 198.18.0.0 198.19.255.255 198.51.100.0 203.0.113.255 224.0.0.0 240.0.0.0 255.255.255.255
E1305 E1305  :: ::1 ::9.9.9.9 ::ffff:0:9.9.9.9 64:ff9b::10.0.0.1 64:ff9b:1::9.9.9.9 100::1 1fff::1 2001::1 2001:1ff::
E1305 E1305  2001:db8::1 2002:909:909:: 2620:4f:8000::1 3fff:fff:: 4000:: 5f00::1 fbff:: fe00:: fe80::1 fec0:: ff0e::1
E1305 E1305  100.100.100.200 168.63.129.16 fd00:ec2::254 fd20:ce::254 10.0.0.1,::1
";

fn cases(table: &str) -> Vec<(&str, &str, &str)> {
    let mut cases = Vec::new();
    for line in table.trim().lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        cases.extend(words[2..].iter().map(|case| (words[0], words[1], *case)));
    }
    cases
}

#[test]
fn egress_allowlist_decides_each_sample_url_and_address_correctly() {
    let (closed, open) = (list(&[]), list(&PRIVATE_RANGES));
    for (kind, decision, rest) in cases(URLS) {
        let url = format!("https://{rest}");
        assert_eq!(code(judge(&closed, &url, "9.9.9.9")), decision, "{kind}: {url}");
        assert!(judge(&Allowlist::default(), &url, "9.9.9.9").is_err());
    }
    for (without, with, answers) in cases(ANSWERS) {
        let decisions = [&closed, &open].map(|list| code(judge(list, "https://api.test", answers)));
        assert_eq!(decisions, [without, with], "{answers}");
    }
    for (label, more, legal) in [(63, 0, true), (64, 0, false), (1, 126, true), (2, 126, false)] {
        assert_eq!(
            Host::parse(&("a".repeat(label) + &".a".repeat(more) + ".")).is_ok(),
            legal
        );
    }
}

#[test]
fn egress_denial_is_a_violation_only_for_a_forbidden_destination() {
    let list = list(&["100.64.0.0/24"]);
    assert!(judge(&list, "HTTPS://api.test", "100.64.0.255").is_ok());
    for (url, answers, rule, counts) in [
        ("http://api.test:443", "", "schemes", true),
        ("https://xstats.test", "", "hosts", true),
        ("https://api.test", "100.64.1.0", "allow_private", true),
        ("https://eu.stats.test", "", "hosts", false),
        ("http://10.9.9.9", "", "schemes", false),
        ("https://api.test", "", "dns", false),
        ("https:/api.test", "", "form", false),
        ("https://api.test/\r\n", "", "form", false),
    ] {
        let denial = judge(&list, url, answers).unwrap_err();
        assert_eq!((denial.rule, denial.counts), (rule, counts), "{url}");
    }
}

/// Checks a property on seeded random cases. `PROPTEST_CASES` and `PROPTEST_RNG_SEED` set the count and seed.
fn for_all(mut property: impl FnMut(&mut TestRng)) {
    let number = |name: &str, usual| std::env::var(name).map_or(usual, |text| text.parse::<u64>().unwrap());
    let seed = number("PROPTEST_RNG_SEED", 1).to_le_bytes().repeat(4);
    let mut rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed);
    for _ in 0..number("PROPTEST_CASES", 20_000) {
        property(&mut rng);
    }
}

/// Returns a random case from the table, with up to three random edits.
fn mutated(rng: &mut TestRng, cases: &[(&str, &str, &str)]) -> String {
    let mut below = |bound: usize| rng.next_u32() as usize % bound;
    let mut bytes = cases[below(cases.len())].2.as_bytes().to_vec();
    for _ in 0..below(4) {
        let (at, other) = (below(bytes.len() + 1), cases[below(cases.len())].2.as_bytes());
        match below(4) {
            0 => bytes.insert(at, below(256) as u8),
            1 => bytes.insert(at, b"./:@[]\\#?%0 "[below(12)]),
            2 if at < bytes.len() => drop(bytes.remove(at)),
            _ => drop(bytes.splice(at..at, other.iter().copied())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn ambiguous_urls_cannot_bypass_the_host_allowlist() {
    let (list, cases) = (list(&[]), cases(URLS));
    for_all(|rng| {
        let rest = mutated(rng, &cases);
        match judge(&list, &format!("https://{rest}"), "9.9.9.9") {
            Err(denial) => assert!(
                denial.message.bytes().all(|byte| (32..127).contains(&byte)),
                "{rest:?}"
            ),
            Ok(target) => {
                assert_eq!(Target::from_url(&target.to_string()), Ok(target), "{rest:?}");
                let authority = rest.split(['/', '\\', '?', '#']).next().unwrap().to_lowercase();
                let host = authority.rsplit('@').next().unwrap();
                let name = host.split(':').next().unwrap().trim_end_matches('.');
                let v6 = host.split(['[', ']']).nth(1).map(str::parse::<Ipv6Addr>);
                let listed =
                    ["api.test", "org.test", "1.1.1.1"].contains(&name) || name.ends_with(".org.test");
                assert!(listed || v6 == Some("2606:4700::1".parse()), "{rest:?}");
            }
        }
    });
}

#[test]
fn canonicalising_an_allowlist_is_idempotent() {
    let cases = [cases(URLS), cases(ANSWERS)].concat();
    for_all(|rng| {
        let (mut list, entry) = (Allowlist::default(), mutated(rng, &cases));
        match rng.next_u32() % 4 {
            0 => list.hosts.push(entry),
            1 => list.dns_suffixes.push(entry),
            2 => list.tolerated.push(entry),
            _ => list
                .allow_private
                .push(format!("{entry}/{}", rng.next_u32() % 140)),
        }
        if let Ok(canonical) = list.canonical() {
            assert_eq!(canonical.canonical(), Ok(canonical), "{list:?}");
        }
    });
}

#[test]
fn allowlist_treats_an_ipv4_address_and_its_ipv6_forms_alike() {
    let (list, host) = (list(&[]), Host::parse("api.test").unwrap());
    let allows = |answers: &[IpAddr]| list.judge_answers(&host, answers).is_ok();
    for_all(|rng| {
        let v4 = Ipv4Addr::from_bits(rng.next_u32());
        let v6 = Ipv6Addr::from_bits(u128::from(rng.next_u64()) << 64);
        let nat64 = Ipv6Addr::from_bits(0x64_ff9b << 96 | u128::from(v4.to_bits()));
        let (first, second) = (allows(&[v4.into()]), allows(&[v6.into()]));
        let inner = v4.is_private() || v4.is_loopback() || v4.is_link_local() || v4.is_multicast();
        assert!(!(first && inner), "{v4}");
        assert!(!second || v6.segments()[0] >> 13 == 1, "{v6}");
        assert_eq!(allows(&[nat64.into()]), first, "{v4}");
        assert_eq!(
            allows(&[v6.into(), v4.to_ipv6_mapped().into()]),
            first && second,
            "{v4} {v6}"
        );
    });
}
