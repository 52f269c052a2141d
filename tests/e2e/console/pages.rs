//! Visits every console page: with markup in user text, without JavaScript, under axe-core, and with a large fleet.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use palyra_tests::browser::Browser;
use palyra_tests::cluster::{binary, block};
use palyra_tests::hands::text;
use serde_json::json;

use super::rollouts::start_fleet;
use super::{Console, example};

pub(super) const MARKUP: &str = "\"'><i id=injected>&amp;\u{202e}שלום";
/// The minimum number of kinds of page and form that [`walk`] must visit.
const KINDS: usize = 30;

/// Follows the console's links to one page of each kind, and calls `look` on each.
fn walk(desk: &Console, look: impl Fn(&str)) {
    walk_at_least(KINDS, desk, look);
}

fn walk_at_least(kinds: usize, desk: &Console, look: impl Fn(&str)) {
    let (mut seen, mut ahead) = (BTreeSet::new(), vec![String::new()]);
    while let Some(page) = ahead.pop() {
        let parts = page.split('?').next().unwrap().split('/').map(|part| {
            if part.starts_with(char::is_numeric) {
                "one"
            } else {
                part
            }
        });
        let kind = if page.is_empty() || page.starts_with('?') {
            "overview".to_owned()
        } else {
            Vec::from_iter(parts).join("-")
        };
        if !seen.insert(kind.clone()) {
            continue;
        }
        desk.open(1, &page);
        let flaws = desk.browser.run(
            "const foreign = performance.getEntriesByType('resource').filter((one) => !one.name.startsWith(origin));
             const refused = [...document.querySelectorAll('#injected, #s-refused, #sign-in, .empty .bad')];
             const reordered = document.body.innerText.includes('\u{202e}') ? ['an override'] : [];
             return [...foreign.map((one) => one.name), ...refused.map((one) => one.outerHTML), ...reordered]",
        );
        assert_eq!(flaws, json!([]), "{page}");
        assert_eq!(desk.browser.complaints(), [""; 0], "{page}");
        look(&kind);
        let links = desk.browser.run(
            "return [...document.querySelectorAll('a[href^=\"/\"]:not([download])')].map((a) => a.href)",
        );
        let links = links
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|link| link.as_str()?.split_once("/console/"));
        ahead.splice(..0, links.rev().map(|(_, page)| page.to_owned()));
    }
    assert!(seen.len() >= kinds, "{seen:?}");
    println!("{} kinds of page", seen.len());
}

/// Asserts that the page is not wider than its window.
pub(super) fn fits(browser: &Browser, kind: &str) {
    assert_eq!(
        browser.run("return document.documentElement.scrollWidth - innerWidth"),
        0,
        "{kind}"
    );
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn markup_in_user_text_is_escaped() {
    let Some(desk) = Console::new(1, false) else {
        return;
    };
    desk.sign_in(1, "admin");
    let _worker = desk.work();
    let long = format!("{MARKUP}{}", "W".repeat(300));
    let input = json!(long).to_string();
    let (program, offered) = (desk.hands.dir.join("say"), desk.hands.dir.join("offered.toml"));
    std::fs::write(
        &program,
        "#!/bin/sh\nsaid=$(cat)\necho \"$said\" >&2\necho \"$said\"\n",
    )
    .unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::write(
        &offered,
        format!(
            "[[capability]]\nname = 'say'\nprogram = './say'\neffect = 'once'\ndescription = {}\n",
            json!(MARKUP)
        ),
    )
    .unwrap();
    let _node = desk.pair(
        "node",
        "a",
        &[
            "--capabilities",
            &text(&offered),
            "--label",
            &format!("note={MARKUP}"),
        ],
    );
    let job = desk.hands.ask(&["node", "invoke", "a", "say", "--input", &input]);
    desk.hands.ask(&[
        "grant",
        "create",
        "--run",
        "new",
        "--tool",
        "other",
        "--summary",
        &long,
    ]);
    desk.hands.ask(&[
        "rollout", "start", "say", "--node", "a", "--yes", "--input", &input,
    ]);
    desk.configure_everything("a", "say", &long);
    desk.hands.ask(&["node", "cordon", "a", "--reason", &long]);
    desk.hands.ask(&["node", "rename", "a", MARKUP]);

    let shown = "\"'><i id=injected>&amp;\\u{202e}שלום";
    desk.hands.ask(&["search", "injected"]);
    desk.open(1, "search?text=injected");
    desk.browser.sees("#s-list", "<i id=injected>");
    desk.browser.emulate(390, "light");
    desk.open(1, &format!("jobs/{}", job["id"].as_str().unwrap()));
    desk.browser.sees("#s-result", shown);
    desk.browser.sees("#s-output", "<i id=injected>");
    desk.browser.click("#s-job a");
    for part in ["h1", "#s-state", "#s-labels .tag", "#s-journal"] {
        desk.browser.sees(part, shown);
    }
    fits(&desk.browser, "the hostile node");
    desk.browser.click(".tag");
    desk.browser.sees("#filters", "1 of 1");
    walk(&desk, |kind| fits(&desk.browser, kind));
}

/// The directory for screenshots, if they are wanted.
pub(super) fn screenshots() -> Option<PathBuf> {
    std::env::var_os("PALYRA_SCREENSHOTS").map(PathBuf::from)
}

/// Saves a screenshot of each of the page's first three screens, if screenshots are wanted.
pub(super) fn photograph(browser: &Browser, name: &str) {
    let Some(directory) = screenshots() else { return };
    let before = browser.run("return scrollY");
    for screen in 0..3 {
        let is_last = browser.run(&format!(
            "scrollTo(0, {screen} * innerHeight);
             return scrollY + innerHeight >= document.documentElement.scrollHeight - 40"
        ));
        browser.screenshot(&directory.join(format!("{name}-{screen}.png")));
        if is_last == true {
            break;
        }
    }
    browser.run(&format!("scrollTo(0, {before})"));
}

/// Checks the open page in both themes and two widths, with the source of axe-core in `axe`.
pub(super) fn look(desk: &Console, axe: &str, kind: &str) {
    desk.browser.run(axe);
    for (width, theme) in [(390, "light"), (390, "dark"), (1440, "dark"), (1440, "light")] {
        desk.browser.emulate(width, theme);
        fits(&desk.browser, kind);
        photograph(&desk.browser, &format!("{kind}-{width}-{theme}"));
        if width == 1440 {
            let found = desk
                .browser
                .run("return (await axe.run()).violations.map((one) => [one.id, one.nodes[0].html])");
            assert_eq!(found, json!([]), "{kind}, {theme}");
        }
    }
}

/// `PALYRA_AXE` is the path of `axe.min.js`. If `PALYRA_SCREENSHOTS` names a directory, the fleet gets 300
/// simulated nodes, and screenshots are saved there.
#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn axe_finds_no_violations_in_either_theme() {
    let Some(axe) = std::env::var_os("PALYRA_AXE").and_then(|file| std::fs::read_to_string(file).ok()) else {
        return palyra_tests::skip("axe-core is not installed");
    };
    let Some(desk) = Console::new(3, true) else { return };
    desk.sign_in(1, "admin");
    let (mut machines, offered) = (vec![desk.work()], example("capabilities.toml"));
    for name in [
        "db-brno-1",
        "till-brno-1",
        "till-brno-2",
        "till-linz-1",
        "van-linz-4",
        "van-linz-7",
    ] {
        let parts: Vec<&str> = name.split('-').collect();
        machines.push(desk.pair(
            "node",
            name,
            &[
                "--capabilities",
                &offered,
                "--label",
                &format!("role={},site={}", parts[0], parts[1]),
            ],
        ));
        desk.hands.ask(&[
            "node",
            "invoke",
            name,
            "logs.summary",
            "--input",
            r#"{"level":"ERROR"}"#,
        ]);
    }
    if screenshots().is_some() {
        block(start_fleet(&desk.cluster, "kiosk", 300));
    }
    desk.configure_everything("db-brno-1", "echo", "asked for by the auditors");
    machines.pop().unwrap().stop();
    desk.hands
        .ask(&["node", "cordon", "till-brno-2", "--reason", "disk swap"]);
    desk.hands
        .ask(&["grant", "create", "--run", "new", "--tool", "csv-sum"]);
    let look = |kind: &str| look(&desk, &axe, kind);
    walk(&desk, look);
    desk.open(1, "do/mint-ticket");
    desk.send(&[]);
    desk.browser.sees("#secret", "");
    look("ticket");
    desk.open(1, "do/login");
    look("login");
    desk.open(1, "sign-in");
    look("sign-in");
}

fn populate(desk: &mut Console, nodes: &str) {
    desk.cluster.terminate(1);
    let filled = Command::new(binary("palyra-populate"))
        .args([&desk.cluster.folder(1), nodes])
        .output()
        .unwrap();
    assert!(filled.status.success(), "{filled:?}");
    desk.cluster.start_replica(1);
    desk.hands.until(&["node", "ls", "--count"], |_| true);
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn every_page_fits_a_phone_for_an_admin_and_a_team_with_few_and_many_nodes() {
    let Some(mut desk) = Console::new(1, true) else {
        return;
    };
    let ask = |desk: &Console, words: &str| desk.hands.ask(&Vec::from_iter(words.split(' ')));
    desk.hands.until(&["cluster", "status"], |it| {
        it["feature_level"].as_u64() >= Some(6)
    });
    desk.sign_in(1, "admin");
    let checks = text(&desk.file("checks.toml"));
    let full = "args = ['-c', 'echo /srv is 100% full; exit 2']";
    std::fs::write(
        &checks,
        format!("[[check]]\nname = 'disk'\nprogram = '/bin/sh'\n{full}\nevery = '1h'"),
    )
    .unwrap();
    let pair = |name, site| desk.pair("node", name, &["--capabilities", &checks, "-l", site]);
    let _tills = [pair("till-1", "site=brno"), pair("till-2", "site=oslo")];
    pair("till-3", "site=oslo").stop();
    ask(&desk, "team assign north till-1 till-3");
    let kim = text(&desk.file("kim.json"));
    ask(
        &desk,
        &format!("operator add kim --role operator --team north --out {kim}"),
    );
    ask(&desk, &format!("context add kim --credential {kim}"));
    for size in ["3", "10000"] {
        if size != "3" {
            populate(&mut desk, size);
        }
        for (who, context, kinds) in [("admin", "", KINDS), ("team", "--context kim ", KINDS / 2)] {
            let words = format!("{context}session create -o name");
            let secret = desk.hands.say(&Vec::from_iter(words.split(' '))).ok().out;
            desk.open(1, "");
            desk.browser.click("form[action$='sign-out'] button");
            desk.browser.sees("h1", "Sign in");
            desk.browser.fill("secret", &format!("{}\n", secret.trim()));
            desk.browser.sees("#s-needs-attention", "/srv is 100% full");
            walk_at_least(kinds, &desk, |kind| {
                for width in [390, 1440] {
                    desk.browser.emulate(width, "light");
                    fits(&desk.browser, kind);
                    photograph(&desk.browser, &format!("{who}-{size}-{kind}-{width}"));
                }
            });
        }
    }
}

/// The budget limits bytes and API calls. Durations are printed but not checked.
#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn large_fleet_page_stays_within_size_budget() {
    let Some(mut desk) = Console::new(1, true) else {
        return;
    };
    desk.sign_in(1, "admin");
    desk.pair("node", "mill", &[]).stop();
    populate(&mut desk, "50000");
    desk.hands.ask(&[
        "rollout",
        "start",
        "echo",
        "--all",
        "--name",
        "wide",
        "--yes",
        "--no-wait",
    ]);
    desk.hands.until(&["rollout", "get", "wide"], |rollout| {
        rollout["state"] != "selecting"
    });
    for (page, calls) in [
        ("rollouts/wide", 3),
        ("nodes?selector=!spare&text=1&sort=changed", 1),
        ("nodes", 1),
        ("", 14),
    ] {
        desk.open(1, page);
        desk.browser.sees("#areas", "50,000");
        desk.browser
            .until("performance.getEntriesByName('first-contentful-paint').length");
        let cost = desk.browser.run(
            "const [page] = performance.getEntriesByType('navigation');
             return { sent: page.encodedBodySize, html: page.decodedBodySize, server_ms: page.serverTiming[0].duration,
                      calls: Number(page.serverTiming[1].description),
                      rows: document.querySelectorAll('#s-list tbody tr').length,
                      paint_ms: performance.getEntriesByName('first-contentful-paint')[0].startTime }",
        );
        println!("50,000 nodes, /console/{page}: {cost}");
        assert_eq!(
            (&cost["calls"], &cost["rows"]),
            (&json!(calls), &json!(if calls == 1 { 100 } else { 0 }))
        );
        // The nodes' labels are random, so they alone take 12 kB after compression.
        assert!(cost["sent"].as_u64().unwrap() < 27_000 && cost["html"].as_u64().unwrap() < 150_000);
    }
}
