//! Single sign-on with a real OIDC provider, and `palyra login`.

use palyra_tests::hands::text;

use super::Console;
use super::tools::has_provider;

const ANNA: &str = "anna_example.com";
const BASIC: &str = "client_secret_basic";

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn oidc_groups_determine_role() {
    let Some(mut desk) = has_provider().then(|| Console::new(1, false)).flatten() else {
        return;
    };
    desk.configure_oidc("");
    let _provider = desk.provider("RS256", BASIC, &desk.origin(1));
    let (laptop, login) = (
        desk.laptop(),
        desk.login(&[&desk.origin(1), "--cacert", &desk.roots()]),
    );
    desk.browser.open(&login.after("any machine:"));
    desk.browser.click("#company");
    desk.authenticate();
    desk.approve(&login);
    desk.browser.sees("#s-operators", "Anna@example.com");
    assert_eq!(laptop.ask(&["whoami"])["role"], "admin");
    let journal = |filter| desk.hands.ask(&["journal", filter, ANNA]).to_string();
    assert!(journal("--subject").contains("Anna@example.com"));
    assert!(journal("--actor").contains("access.token_created"));
    let first = desk.hands.ask(&["whoami"]);
    assert!(
        laptop
            .say(&["operator", "remove", first["name"].as_str().unwrap()])
            .err
            .contains("E0204")
    );
    // A root CA rotation does not wait for SSO users, since they store no root certificates.
    desk.hands.ask(&["ca", "rotate", "root", "begin"]);
    assert!(!desk.hands.ask(&["ca", "status"]).to_string().contains(ANNA));

    let sign_in = |groups: &[&str], selector, wanted| {
        desk.set_groups(groups);
        desk.open(1, "oidc/start");
        desk.browser.sees(selector, wanted);
    };
    sign_in(&["staff"], ".account", "viewer");
    assert_eq!(laptop.ask(&["whoami"])["role"], "viewer");
    sign_in(&["guests"], "#band", "E1008");
    assert!(laptop.say(&["whoami"]).err.contains("palyra login"));
    laptop.ask(&["logout"]);

    sign_in(&["sre"], ".account", "admin");
    desk.open(1, "do/mint-pin");
    desk.hands.ask(&["operator", "remove", ANNA]);
    desk.send(&[("device_name", "half-typed")]);
    desk.browser.sees("#band", "Your session has ended");
    desk.browser.click("#company");
    desk.browser.sees("#band", "E0218");
    desk.hands.ask(&["operator", "restore", ANNA]);
    desk.browser.click("#company");
    desk.browser
        .until("document.querySelector('[name=device_name]')?.value == 'half-typed'");
    assert_eq!(desk.browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn oidc_sign_in_survives_replica_loss_and_key_change() {
    let Some(mut desk) = has_provider().then(|| Console::new(3, true)).flatten() else {
        return;
    };
    let base = desk.origin(2);
    desk.configure_oidc(&format!("redirect_url = '{base}/console/oidc/callback'"));
    desk.hands.ask(&[
        "operator",
        "add",
        ANNA,
        "--role",
        "viewer",
        "--out",
        &text(&desk.file("anna.json")),
    ]);
    desk.open(3, "oidc/start");
    desk.browser.sees("#band", "E1006");

    let provider = desk.provider("RS256", BASIC, &base);
    desk.open(1, "nodes?text=mill");
    desk.browser.click("#company");
    desk.browser.click("a[href$=abort]");
    desk.browser.sees("#band", "access_denied");
    desk.open(1, "nodes?text=mill");
    desk.browser.click("#company");
    desk.browser.sees("h1", "Sign-in");
    desk.cluster.kill(1);
    desk.authenticate();
    desk.browser
        .until(&format!("location.href == '{base}/console/nodes?text=mill'"));
    desk.browser.sees(".account", &format!("{ANNA}-"));
    assert_eq!(desk.hands.ask(&["operator", "describe", ANNA])["role"], "viewer");

    drop(provider);
    let provider = desk.provider("ES256", BASIC, &base);
    desk.browser.click(".account button");
    desk.browser.click("#company");
    desk.authenticate();
    desk.browser.sees("h1", "Overview");

    desk.browser.click(".account button");
    std::fs::write(desk.file("secret"), "another").unwrap();
    desk.browser.click("#company");
    desk.browser.sees("#band", "invalid_client");

    drop(provider);
    desk.make_certificate();
    let _untrusted = desk.provider("ES256", BASIC, &base);
    desk.browser.click("#company");
    desk.authenticate();
    desk.browser.sees("#band", "set ca_file in [oidc]");
    assert_eq!(
        desk.hands.say(&["session", "ls", "-o", "name"]).ok().out.trim(),
        ""
    );
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn cli_login_survives_replica_loss() {
    let Some(mut desk) = Console::new(3, true) else {
        return;
    };
    let (laptop, roots, url) = (desk.laptop(), desk.roots(), desk.origin(1));
    assert!(laptop.say(&["login", &url, "--print"]).err.contains("--cacert"));
    assert_eq!(desk.hands.say(&["login", &url, "--context", "local"]).code, 11);
    let late = laptop.say(&["login", &url, "--print", "--cacert", &roots, "--timeout", "1ms"]);
    assert!(
        late.err.contains("in time") && !laptop.home.exists(),
        "{}",
        late.err
    );

    let login = desk.login(&[&url, "--cacert", &roots, "--role", "viewer"]);
    let digits = login.after("check digits:");
    desk.cluster.kill(1);
    desk.browser.open(&login.after("use this one:"));
    desk.browser.fill("secret", &(desk.link(2, "admin") + "\n"));
    desk.send(&[("digits", &digits[1..])]);
    desk.browser.sees("#s-refused", "do not belong");
    desk.approve(&login);
    laptop.ask(&["node", "ls"]);
    assert!(laptop.say(&["pairing", "code"]).err.contains("E0206"));
    laptop.ask(&["logout"]);
    assert_eq!(desk.hands.say(&["token", "ls", "-o", "name"]).ok().out.trim(), "");
    assert!(laptop.say(&["node", "ls"]).err.contains("palyra login"));

    desk.cluster.start_replica(1);
    desk.sign_in(1, "operator");
    let again = desk.login(&[]);
    desk.browser.open(&again.after("any machine:"));
    desk.approve(&again);
    assert_eq!(laptop.ask(&["whoami"])["role"], "operator");
    assert!(!desk.cluster.log(1).contains("a token was refused"));
}
