//! Tests address parsing and the corrections that errors suggest.

use super::*;
use crate::Entropy;
use crate::testing::Seeded;
use crate::ticket::check_endpoint;

fn text(text: &str) -> String {
    Address::read(text, 7442).unwrap().to_string()
}

#[test]
fn common_address_spellings_are_accepted() {
    for (typed, meant) in [
        ("r1.example:7441", "r1.example:7441"),
        ("r1.example", "r1.example:7442"),
        ("  R1.Example:7441\n", "r1.example:7441"),
        ("\u{feff}r1:7441", "r1:7441"),
        ("https://r1.example:7441/", "r1.example:7441"),
        ("https://r1.example/", "r1.example:7442"),
        ("r1.example:7441.", "r1.example:7441"),
        ("r1.example.:7441", "r1.example:7441"),
        ("127.0.0.1.", "127.0.0.1:7442"),
        ("::1", "[::1]:7442"),
        ("::1:7441", "[::1]:7441"),
        ("[::1]", "[::1]:7442"),
        ("[0:0::0:1]:7451", "[::1]:7451"),
        ("2001:DB8::7:7441", "[2001:db8::7]:7441"),
        ("::1:17441", "[::1]:17441"),
        ("1:2:3:4:5:6:7:8:443", "[1:2:3:4:5:6:7:8]:443"),
        ("1:2:3:4:5:6:7:7441", "[1:2:3:4:5:6:7:7441]:7442"),
        ("::ffff:10.0.0.1:7441", "[::ffff:10.0.0.1]:7441"),
        ("fe80::1%eth0:7441", "[fe80::1%eth0]:7441"),
        ("https://[fe80::1%25eth0]:7441/", "[fe80::1%eth0]:7441"),
    ] {
        assert_eq!(text(typed), meant, "{typed:?}");
    }
    let zoned = Address::read("[fe80::1%eth0]:7441", 1).unwrap();
    assert_eq!((zoned.host(), zoned.plain_host()), ("fe80::1%eth0", "fe80::1"));
}

#[test]
fn address_error_suggests_correct_form() {
    for (typed, right) in [
        ("", "r1.example:7442"),
        ("r1:", "r1:7442"),
        ("r1:x", "r1:7442"),
        ("r1:0", "r1:7442"),
        ("r1:70000", "r1:7442"),
        ("[::1]:+7", "[::1]:7442"),
        (":7441", "127.0.0.1:7441"),
        ("7441", "127.0.0.1:7441"),
        ("https://r1:7441/status", "r1:7441"),
        ("ann@r1:7441", "r1:7441"),
        ("r1 7441", "r1.example:7442"),
        ("::1:8441", "[::1]:8441 or [::1:8441]:7442"),
        ("1:2:3", "r1.example:7442"),
        ("[::1", "r1.example:7442"),
        ("[::1]7441", "r1.example:7442"),
    ] {
        let error = Address::read(typed, 7442).unwrap_err();
        assert_eq!(error.right, right, "{typed:?}: {error}");
    }
    let error = "r1.example".parse::<Address>().unwrap_err();
    assert_eq!(error.right, "r1.example:7441");
}

#[test]
fn host_parser_rejects_ports() {
    for (typed, meant) in [
        ("[::]", "::"),
        ("::", "::"),
        ("0.0.0.0", "0.0.0.0"),
        (" R1.example. ", "r1.example"),
        ("https://r1.example/", "r1.example"),
        ("2001:db8::7", "2001:db8::7"),
    ] {
        assert_eq!(read_host(typed).unwrap(), meant, "{typed:?}");
    }
    for (typed, right) in [
        ("r1:7440", "r1"),
        ("[::]:7440", "::"),
        ("::1:7440", "::1"),
        ("*", "0.0.0.0"),
        ("", "r1.example"),
        ("a b", "r1.example"),
    ] {
        assert_eq!(read_host(typed).unwrap_err().right, right, "{typed:?}");
    }
}

/// A seeded generator of random test inputs.
struct Draw(Seeded);

impl Draw {
    fn below(&mut self, bound: usize) -> usize {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        usize::try_from(u32::from_be_bytes(bytes)).unwrap() % bound
    }

    fn of<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.below(all.len())]
    }

    fn host(&mut self) -> String {
        let groups: Vec<String> = (0..8).map(|_| format!("{:x}", self.below(0x1_0000))).collect();
        match self.below(4) {
            0 => format!("10.{}.{}.{}", self.below(256), self.below(256), self.below(256)),
            1 => groups.join(":"),
            2 => format!("{}::{}", groups[..self.below(5) + 1].join(":"), groups[7]),
            _ => format!(
                "r{}.{}",
                self.below(99),
                self.of(&["example", "my-site.internal", "a_b"])
            ),
        }
    }

    fn spelled(&mut self, host: &str, port: u16) -> String {
        let host = if self.below(2) == 0 {
            host.to_uppercase()
        } else {
            host.to_owned()
        };
        // Omit the brackets only for conventional ports, because other ports could be read as part of the IPv6 address.
        let bare = host.contains(':') && layout::usual_offset(port).is_some() && self.below(2) == 0;
        let place = if bare {
            format!("{host}:{port}")
        } else {
            layout::address(&host, port, 0)
        };
        let (before, after) = (self.of(&["", " ", "\t"]), self.of(&["", "/", ".", "/ ", "\r\n"]));
        format!(
            "{before}{}{place}{after}",
            self.of(&["", "https://", "http://", "grpc://"])
        )
    }
}

#[test]
fn different_spellings_of_an_address_parse_to_the_same_value() {
    let mut draw = Draw(Seeded::new(21));
    for _ in 0..20_000 {
        let port = match draw.below(2) {
            0 => 7440 + u16::try_from(draw.below(60)).unwrap(),
            _ => 1 + u16::try_from(draw.below(65_535)).unwrap(),
        };
        let host = draw.host();
        let (one, other) = (draw.spelled(&host, port), draw.spelled(&host, port));
        let read = Address::read(&one, 1).unwrap_or_else(|error| panic!("{one:?}: {error}"));
        assert_eq!(
            Address::read(&other, 2),
            Ok(read.clone()),
            "{one:?} and {other:?}"
        );
        assert_eq!(read.port(), port, "{one:?}");
        let printed = read.to_string();
        assert_eq!(printed.parse(), Ok(read), "{one:?}");
        // The printed form must also pass the strict ticket check that older releases use.
        check_endpoint(&printed).unwrap();
    }
}

#[test]
fn any_parsed_address_can_be_printed_and_parsed_again() {
    let parts = [
        "::", ":", "1", "7441", "[", "]", "%", "eth0", ".", "/", "@", "r1", "://", "%25", " ", "0", "ü",
        "ffff", "-",
    ];
    let mut draw = Draw(Seeded::new(22));
    let mut taken = 0;
    for _ in 0..100_000 {
        let text: String = (0..draw.below(9)).map(|_| draw.of(&parts)).collect();
        if let Ok(read) = Address::read(&text, 7441) {
            taken += 1;
            assert_eq!(read.to_string().parse(), Ok(read), "{text:?}");
        }
        if let Ok(host) = read_host(&text) {
            let read = Address::read(&layout::address(&host, 7441, 0), 1);
            assert_eq!(read.unwrap().host(), host, "{text:?}");
        }
    }
    assert!(taken > 1_000, "{taken}");
}
