//! The console when sessions expire, replicas hang, or the quorum is lost.

use super::Console;

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn page_survives_replica_loss_and_reports_outage() {
    let Some(mut desk) = Console::new(3, true) else {
        return;
    };
    desk.sign_in(2, "admin");
    let _node = desk.pair("node", "mill", &[]);
    desk.browser.sees("#s-list tbody", "online");

    // A checkbox stays checked across a live update, and a paused page does not change.
    desk.browser.press("body", "jxp");
    desk.hands.ask(&["node", "cordon", "mill", "--reason", "fan"]);
    desk.browser
        .until("/paused · ([3-9]|\\d\\d)/.test(fresh.textContent)");
    assert!(!desk.browser.sees("tbody", "mill").contains("cordoned"));
    desk.browser.click("#pause");
    desk.browser.sees("tbody tr:has(:checked)", "cordoned");

    desk.cluster.freeze(2);
    desk.browser
        .until("location.hostname == '127.0.0.1' && /live from r[13]/.test(window.fresh?.textContent)");
    desk.cluster.kill(2);
    let other = if desk.browser.sees("#fresh", "from r").contains("r1") {
        3
    } else {
        1
    };
    desk.cluster.kill(other);
    desk.browser.sees("#band", "No quorum");
    desk.browser.sees("#fresh", "s old");
    desk.browser.sees("tbody", "mill");
    desk.go("cluster", "Cluster");
    desk.browser.sees("#s-needs-attention", "r2 is not responding");
    desk.cluster.start_replica(other);
    desk.browser.sees("#fresh", "live from");
    assert_eq!(desk.browser.complaints(), [""; 0]);
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn form_input_survives_session_expiry() {
    let Some(desk) = Console::new(1, true) else { return };
    let link = desk.hands.say(&["console", "--print"]).ok().out;
    desk.browser.open(link.trim());
    desk.browser.click("a[href*='do/mint-pin']");
    desk.browser.fill("device_name", "half-typed");
    desk.browser.sees("#s-confirm footer", "--name half-typed");
    let session = desk.hands.say(&["session", "ls", "-o", "name"]).ok().out;
    desk.hands.ask(&["session", "revoke", session.trim()]);
    desk.browser.sees("#band", "Your session has ended");
    desk.send(&[]);
    desk.browser.fill("secret", &link);
    desk.browser.sees("#band", "already been used");
    desk.browser.fill("secret", &(desk.link(1, "viewer") + "\n"));
    desk.browser
        .until("document.querySelector('[name=device_name]')?.value == 'half-typed'");
    desk.browser
        .sees("#form:has(#submit:disabled)", "requires the operator role");
    // The server rejects the action even if the disabled button is bypassed.
    desk.browser
        .run("HTMLFormElement.prototype.submit.call(document.getElementById('form'))");
    desk.browser.sees("#s-refused", "E0206");
    desk.browser.click(".account button");
    desk.browser.sees("h1", "Sign in");
    assert_eq!(
        desk.hands.say(&["session", "ls", "-o", "name"]).ok().out.trim(),
        ""
    );
}

/// Submits each form that the main workflow does not use, without JavaScript.
#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn every_form_works_without_javascript() {
    let Some(desk) = Console::new(3, false) else {
        return;
    };
    desk.sign_in(1, "admin");
    let _machines = [desk.pair("node", "mill", &[]), desk.work()];
    let done = |page: &str, action: &str, fields: &[(&str, &str)]| {
        desk.open(1, page);
        desk.act(action, fields);
        desk.browser.sees("#s-done, #s-result, #secret", "")
    };
    let why = [("reason", "a test")];
    assert!(done("nodes", "cordon", &why).contains("2 changed"));
    done("nodes?text=forge", "uncordon", &[]);
    assert_eq!(
        desk.hands
            .say(&["node", "ls", "--state", "cordoned", "-o", "name"])
            .ok()
            .out
            .lines()
            .count(),
        1
    );
    for action in ["drain", "release", "quarantine", "reverify"] {
        done("workers/forge-1", action, &why);
    }
    done("nodes/mill", "rotate", &why);
    done("nodes/mill", "rename", &[("name", "lathe")]);
    done("nodes/lathe", "revoke", &[why[0], ("confirm", "lathe")]);
    done("nodes/lathe", "remove-device", &[("confirm", "lathe")]);
    let key = [
        ("name", "shops"),
        ("uses", "3"),
        ("labels", "site=brno, role=till"),
    ];
    assert!(done("keys", "create-key", &key).starts_with("palyra-ticket."));
    done("keys/shops", "extend-key", &[("uses", "5")]);
    done("keys/shops", "revoke-key", &why);
    done("approvals", "mint-ticket", &[]);
    done("approvals", "revoke-code", &[]);
    desk.hands
        .ask(&["grant", "create", "--run", "new", "--tool", "other"]);
    done("approvals", "deny", &[]);
    assert!(done("security", "create-token", &[("name", "ci")]).starts_with("palyra_"));
    done("security", "revoke-token", &[]);
    done("security", "rotate-authority", &why);
    desk.hands.ask(&[
        "operator",
        "add",
        "guest",
        "--role",
        "viewer",
        "--out",
        &format!("{}.json", desk.cluster.folder(1)),
    ]);
    done("security", "remove-operator", &[("confirm", "guest")]);
    desk.hands.ask(&["ca", "rotate", "root", "begin"]);
    done("security", "revert-root", &why);
    done("cluster", "snapshot", &[]);
    done("cluster", "transfer", &[]);

    desk.open(1, "settings");
    desk.browser.click("option[value=dark]");
    desk.send(&[]);
    desk.browser
        .sees("[data-theme=dark]:not([data-scripted]) h1", "Settings");
}
