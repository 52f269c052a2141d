//! Tests the parsers of proxy URLs and of responses to `CONNECT`. The server's `outbound` tests `NO_PROXY`.

use super::*;

/// Returns seeded pseudo-random numbers below a bound.
fn numbers() -> impl FnMut(usize) -> usize {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    move |bound| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        usize::try_from(state % bound as u64).unwrap()
    }
}

fn credentials(proxy: &Proxy) -> Vec<u8> {
    let header = proxy.authorization.as_deref().unwrap();
    STANDARD.decode(&header["Basic ".len()..]).unwrap()
}

#[test]
fn proxy_url_is_accepted_in_its_usual_spellings() {
    for (value, address) in [
        ("proxy.test:3128", "proxy.test:3128"),
        ("\u{feff}HTTP://Proxy.Test:3128/\r\n", "proxy.test:3128"),
        ("\"http://proxy.test\"", "proxy.test:80"),
        ("http://a:b@[2001:db8::1]:8080", "[2001:db8::1]:8080"),
    ] {
        assert_eq!(Proxy::parse("--proxy", value).unwrap().address(), address);
    }
    for (user, decoded) in [
        ("CORP%5Canna:p%40ss", "CORP\\anna:p@ss"),
        ("anna:p@ss:/#+100%", "anna:p@ss:/#+100%"),
        ("anna:x://%+1%é", "anna:x://%+1%é"),
        ("anna", "anna:"),
    ] {
        let proxy = Proxy::parse("--proxy", &format!("{user}@p:1")).unwrap();
        assert_eq!(credentials(&proxy), decoded.as_bytes());
    }
}

#[test]
fn socks_proxy_is_refused_with_the_name_of_a_relay() {
    let error = Proxy::parse("ALL_PROXY", "socks5h://me:canary@p:1080").unwrap_err();
    assert!(error.contains("Privoxy") && !error.contains("canary"), "{error}");
}

#[test]
fn any_percent_encoded_password_reaches_the_proxy_unchanged() {
    let mut below = numbers();
    for _ in 0..500 {
        let password: Vec<u8> = (0..below(20))
            .map(|_| u8::try_from(below(256)).unwrap())
            .collect();
        let encoded: Vec<String> = password.iter().map(|byte| format!("%{byte:02x}")).collect();
        let proxy = Proxy::parse("--proxy", &format!("http://u:{}@p:1", encoded.concat())).unwrap();
        assert_eq!(credentials(&proxy), [b"u:", &password[..]].concat());
    }
}

#[test]
fn no_url_shows_its_password_or_adds_a_header() {
    let parts = [
        "http://",
        "socks5://",
        "p",
        ":",
        "@",
        "/",
        "%",
        "é",
        "[",
        "]",
        "::1",
        "80",
        "\r\n",
        " ",
    ];
    let mut below = numbers();
    for _ in 0..5_000 {
        let mut some = || {
            (0..below(4))
                .map(|_| parts[below(parts.len())])
                .collect::<String>()
        };
        let value = format!("{}u:{}canary{}@{}", some(), some(), some(), some());
        let parsed = Proxy::parse("--proxy", &value);
        assert!(!format!("{parsed:?}").contains("canary"), "{value:?}");
        if let Ok(proxy) = parsed {
            assert_eq!(proxy.request("r1:443").lines().count(), 4, "{value:?}");
        }
    }
}

#[test]
fn response_is_complete_only_at_the_end_of_its_head() {
    for head in [
        "HTTP/1.1 200 Connection established\r\nVia: x\r\n\r\n",
        "HTTP/1.0 200\n\n",
    ] {
        for length in 0..head.len() {
            assert_eq!(Response::parse(&head.as_bytes()[..length]).unwrap(), None);
        }
        assert_eq!(Response::parse(head.as_bytes()).unwrap().unwrap().status, 200);
    }
    let long = format!("HTTP/1.1 200 {}", "x".repeat(HEAD_MAX));
    for wrong in ["S", "\u{5}", "HTTP/1.1 OK\r\n\r\n", "HTTP/1.1 20\r\n\r\n", &long] {
        assert!(Response::parse(wrong.as_bytes()).is_err());
    }
    let mut below = numbers();
    for _ in 0..2_000 {
        let mut head = b"HTTP/1.1 407 x\r\nProxy-Authenticate: NTLM\r\n\r\n".to_vec();
        let place = below(head.len());
        head[place] = u8::try_from(below(256)).unwrap();
        if let Ok(Some(response)) = Response::parse(&head) {
            assert!((100..1000).contains(&response.status));
        }
    }
}

#[test]
fn proxy_without_basic_authentication_is_explained_with_a_relay() {
    let proxy = Proxy::parse("HTTPS_PROXY", "me:canary@p:1").unwrap();
    for (challenges, expected) in [
        ("Negotiate\r\nproxy-authenticate: NTLM", "requires Negotiate"),
        ("NTLM", "Px or Cntlm"),
        ("NTLM, Basic realm=\"x\"", "refused the user or password"),
    ] {
        let head = format!("HTTP/1.1 407 No\r\nProxy-Authenticate: {challenges}\r\n\r\n");
        let advice = proxy.advice(&Response::parse(head.as_bytes()).unwrap().unwrap());
        assert!(
            advice.contains(expected) && !advice.contains("canary"),
            "{advice}"
        );
    }
}
