//! Tasks, providers, budgets and projects in the console.

use serde_json::{Value, json};

use super::pages::{MARKUP, fits, look};
use super::{Console, example};

/// Signs in as an admin of a cluster at feature level 5.
fn console(javascript: bool) -> Option<Console> {
    let desk = Console::new(1, javascript)?;
    desk.hands.until(&["cluster", "status"], |status| {
        status["feature_level"].as_u64() >= Some(5)
    });
    desk.sign_in(1, "admin");
    Some(desk)
}

impl Console {
    /// Runs `palyra` with arguments that are separated by spaces.
    fn palyra(&self, line: &str) -> Value {
        self.hands.ask(&Vec::from_iter(line.split(' ')))
    }

    /// Checks that the page has no injected element, and passes axe-core if that is installed.
    fn inspect(&self, kind: &str) {
        let is_clean =
            "!document.querySelector('#injected') && !document.body.innerText.includes('\u{202e}')";
        assert_eq!(self.browser.run(&format!("return {is_clean}")), true, "{kind}");
        match std::env::var_os("PALYRA_AXE").and_then(|file| std::fs::read_to_string(file).ok()) {
            Some(axe) => look(self, &axe, kind),
            None => fits(&self.browser, kind),
        }
        assert_eq!(self.browser.complaints(), [""; 0], "{kind}");
    }

    /// The id at the end of the page's address.
    fn shown_id(&self) -> String {
        let id = self.browser.run("return location.pathname.split('/').pop()");
        id.as_str().unwrap().to_owned()
    }
}

/// Fills in the form with a capability that a search finds, and a worker tool.
fn start_task(desk: &Console, prompt: &str) {
    let browser = &desk.browser;
    desk.go("tasks", "Tasks");
    browser.sees("#s-no-tasks-yet", "Start a task");
    browser.click("#head a");
    browser.fill("prompt", prompt);
    browser.fill("search", "web\n");
    browser.until("location.hash && !document.querySelector('[role=group][aria-label=forge-1]')");
    browser.click("[aria-label=web-1] [value$=':echo']");
    browser.fill("search", "absent\n");
    browser.sees("#f-capability", "No node matches");
    browser.sees("[aria-label=Chosen]", "web-1:echo");
    browser.click("[name=tool][value=csv-sum]");
    browser.click("option[value=own]");
    browser.click("#form summary");
    browser.fill("search", "\n");
    browser.sees("[aria-label=web-1]", "logs.summary");
    desk.inspect("task-form");
    browser.click("#form summary");
    desk.send(&[("instructions", "Be brief."), ("deadline", "soon")]);
    browser.sees("#s-refused", "not a duration");
    desk.send(&[("deadline", "30 min")]);
}

/// The form must not suggest that allowing a schedule covers only one run.
fn allow_schedule(desk: &Console) {
    desk.palyra("approval policy set --four-eyes off");
    desk.palyra("schedule create yearly --every 300d --tool csv-sum");
    desk.open(1, "approvals");
    desk.browser.click("#s-waiting [href*='do/allow']");
    let covers = desk.browser.sees("[name=scope]", "every run of the schedule");
    assert!(!covers.contains("for an hour"), "{covers}");
    desk.send(&[]);
    desk.browser.sees("#s-list", "every run");
}

/// Under the four-eyes rule, the owner cannot allow the step. Another operator can, without access to the tape.
fn approve_as_second_operator(desk: &Console, id: &str) {
    let browser = &desk.browser;
    desk.palyra("approval policy set --four-eyes on");
    browser.sees(".decision form", "another operator must decide");
    browser
        .run("document.querySelector('#allow').disabled = false; document.querySelector('#allow').click()");
    browser.sees("#s-refused", "E0");
    browser.click(&format!("#form [href$='tasks/{id}']"));
    browser.sees("#head", "awaiting approval");

    let file = palyra_tests::hands::text(&desk.file("bob.json"));
    desk.hands
        .ask(&["operator", "add", "bob", "--role", "operator", "--out", &file]);
    desk.hands
        .say(&["context", "add", "bob", "--credential", &file])
        .ok();
    let link = desk
        .hands
        .say(&["console", "--print", "--context", "bob", "--url", &desk.origin(1)]);
    browser.click(".account button");
    browser.fill("secret", &format!("{}\n", link.ok().out.trim()));
    browser.click(&format!("#s-needs-attention [href*='tasks/{id}']"));
    browser.click("#allow:enabled");
    browser.sees("#s-done", "Allow");
    assert_eq!(desk.shown_id(), id);
    assert!(!browser.sees("main", "access to its scope").contains("fans"));
    browser.click(".account button");
    browser.sees("h1", "Sign in");
    desk.sign_in(1, "admin");
    desk.open(1, &format!("tasks/{id}"));
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn task_is_started_followed_approved_and_continued() {
    let Some(desk) = console(true) else { return };
    let (browser, offered) = (&desk.browser, example("capabilities.toml"));
    let _machines = [
        desk.work(),
        desk.pair("node", "web-1", &["--capabilities", &offered]),
    ];
    // The navigation hides this page until a provider exists.
    desk.open(1, "tasks");
    browser.sees("#s-no-provider-yet", "Add a provider");
    desk.inspect("tasks-empty");
    desk.palyra("provider set trial --url test --model echo");
    let echo = json!({ "note": MARKUP });
    let calls = format!("/call web-1_echo {echo}\n/call csv-sum {echo}\n/call csv-sum {{}}");
    start_task(&desk, &format!("Check the fans {MARKUP}\n{calls}"));
    browser.sees("#s-what-will-run", "<i id=injected>");
    let id = desk.shown_id();
    browser.sees("#s-task", "recall");
    browser.click(".call:has([href*='/jobs/']) summary");
    browser.sees(".call details[open] pre:last-child", "<i id=injected>");
    desk.inspect("task-waiting");

    approve_as_second_operator(&desk, &id);
    browser.until("document.querySelector('.call [href*=runs]') && document.querySelector('#deny')");

    // The rest of the tape arrives while a fold is open, a message is half typed, and the page is scrolled.
    browser.click(".call:has([href*='/jobs/']) summary");
    browser.fill("prompt", "And the ");
    browser.run("scrollTo(0, 40); window.kept = true");
    let pending = desk.palyra("approval ls --state pending");
    let pending = pending["items"][0]["id"].as_str().unwrap();
    desk.palyra(&format!("approval decide {pending} --deny --reason enough"));
    browser.sees("#head", "succeeded");
    browser.sees("#s-tape", "enough");
    let kept = "return [window.kept, scrollY, document.querySelectorAll('.tape [open], .decision').length]";
    assert_eq!(browser.run(kept), json!([true, 40, 1]));
    desk.inspect("task-finished");
    browser.press("[name=prompt]", "disks?");
    browser.click("#submit:enabled");
    browser.sees("#s-earlier", "Check the fans");
    browser.sees("#s-tape .answer", "And the disks?");
    browser.sees("#head", "succeeded");
    desk.inspect("task-continued");

    let follow_up = desk.shown_id();
    // After a failover the draft arrives in the query. It must survive live updates without staying there.
    desk.open(1, &format!("tasks/{follow_up}?prompt=draft"));
    browser.sees("#fresh", "live from");
    let draft = "return [location.search, document.querySelector('[name=prompt]').value]";
    assert_eq!(browser.run(draft), json!(["", "draft"]));
    desk.send(&[("prompt", "/slow 100000")]);
    browser.sees("#s-tape", "waiting for echo");
    desk.act("cancel-task", &[("reason", "too slow")]);
    browser.sees("#s-tape .remark:last-child", "too slow");
    desk.go("tasks", "Tasks");
    browser.sees("tbody tr:first-child", "cancelled");
    desk.inspect("tasks");
    browser.click(".chip[href$=succeeded]");
    browser.sees(&format!("tbody tr:first-child[data-key='{follow_up}']"), "disks");
    desk.go("", "Overview");
    browser.sees("#s-recent-changes", "was cancelled");
    // A late journal row can move the link between finding it and a click with the pointer.
    browser.run("document.querySelector('#s-recent-changes [href*=\"/tasks/\"]').click()");
    browser.sees("h1", "/slow");
    desk.open(1, "journal");
    browser.until("/needs approval.*in task/.test(document.body.innerText)");
    allow_schedule(&desk);

    desk.sign_in(1, "viewer");
    for page in ["tasks".to_owned(), format!("tasks/{id}")] {
        desk.open(1, &page);
        assert!(!browser.sees("main", "succeeded").contains("fans"));
        let controls = "return document.querySelectorAll('#head :is(a, button), main [method=post]').length";
        assert_eq!(browser.run(controls), 0);
    }
    desk.inspect("task-viewer");
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn task_form_finds_a_node_among_a_thousand() {
    let Some(mut desk) = console(false) else { return };
    desk.pair("node", "zinc-mill", &["--label", "site=zlin"]).stop();
    desk.palyra("provider set trial --url test --model echo");
    desk.cluster.terminate(1);
    let filled = std::process::Command::new(palyra_tests::cluster::binary("palyra-populate"))
        .args([&desk.cluster.folder(1), "1000"])
        .output()
        .unwrap();
    assert!(filled.status.success(), "{filled:?}");
    desk.cluster.start_replica(1);
    desk.hands.until(&["node", "ls", "--count"], |_| true);
    desk.open(1, "do/start-task");
    assert!(
        !desk
            .browser
            .sees("#f-capability", "Showing 12 of")
            .contains("zinc-mill")
    );
    desk.browser.fill("search", "site=zlin\n");
    desk.browser.click("[aria-label^=zinc-mill] [value$=':echo']");
    desk.send(&[("prompt", "hello")]);
    desk.browser.sees("#s-task", "zinc-mill_echo");
}

fn edit_provider(desk: &Console) {
    let key = desk.file("key");
    std::fs::write(&key, "canary-key").unwrap();
    for (name, header) in [("main", "Authorization: Bearer {}"), ("gate", "X-Gate: {}")] {
        let scope = [
            "--host",
            "api.example.test",
            "--tool",
            "provider.far",
            "--header",
            header,
        ];
        let file = ["--file", key.to_str().unwrap()];
        desk.hands
            .ask(&[&["secret", "set", name], &scope[..], &file].concat());
    }
    let set = "provider set far --url https://api.example.test/v1?api-version=1 --model chat=large --secret main \
               --secret gate --idle-timeout 1500ms --step 7 --no-stream --omit user --max-tokens-field max_tokens \
               --pass-header x-beta --header X-Tags:a,b --priority 3 --model";
    desk.hands.ask(&Vec::from_iter(set.split(' ').chain([MARKUP])));
    let far = || desk.palyra("provider ls")["items"][1].clone();
    let mut wanted = far();
    desk.open(1, "providers");
    desk.browser.sees("#s-needs-attention", "far cannot be called");
    desk.browser.click("[href$='edit-provider?name=far']");
    desk.send(&[("priority", "4")]);
    desk.browser.sees("#s-done", "Edit provider");
    wanted["priority"] = json!(4);
    assert_eq!(far(), wanted);
    assert!(!desk.browser.sees("#s-models", "<i id").contains("canary"));
}

/// The navigation hides this page until there is a provider.
fn open_hidden_providers_page(desk: &Console) {
    desk.open(1, "settings");
    desk.browser
        .click("#s-not-set-up-yet [href='/console/providers']");
    desk.browser.sees("h1", "Providers");
}

/// Without JavaScript. A second pass with it lets axe-core check the pages.
#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn providers_budgets_and_projects_are_managed() {
    let Some(mut desk) = console(false) else { return };
    open_hidden_providers_page(&desk);
    let trial = [("name", "trial"), ("url", "test"), ("models", "echo, other\n")];
    desk.act("add-provider", &trial);
    desk.browser.sees("#s-models", "other");
    desk.act("add-provider", &trial);
    desk.browser.sees("#s-refused", "already exists");
    edit_provider(&desk);

    desk.go("budgets", "Budgets");
    desk.browser.sees("#s-no-budgets-yet", "not limited");
    desk.act("add-project", &[("name", "shop"), ("members", "admin")]);
    desk.browser.sees("#s-projects", "shop");
    desk.browser.click("[href$=add-budget]");
    desk.browser.click("option[value=shop]");
    desk.browser.click("option[value=month]");
    desk.send(&[("name", "all"), ("tokens", "1,5k")]);
    desk.browser.sees("#s-refused", "ambiguous");
    desk.send(&[("tokens", "1.5k")]);
    desk.browser.sees("#s-current-windows", "0 of 1,500");
    desk.palyra("budget set fair --each --requests 60 --per minute");
    desk.hands
        .say(&["task", "start", "/count 400", "--model", "echo"])
        .ok();
    let spent = desk.palyra("budget history all")["items"][0]["spent_tokens"].to_string();
    desk.open(1, "budgets/all");
    desk.act("edit-budget", &[("requests", "1")]);
    let row = desk
        .browser
        .sees("tr[data-key=all]", &format!("{spent} of 1,500"));
    assert!(
        row.contains("everybody in shop") && row.contains("spent"),
        "{row}"
    );
    desk.browser.click(".histories summary");
    desk.browser.sees(".histories tbody", &spent);

    desk.browser = palyra_tests::browser::Browser::start(true).unwrap();
    desk.sign_in(1, "admin");
    let pages = [
        "providers",
        "do/edit-provider?name=far",
        "budgets",
        "budgets/all",
        "do/edit-budget?name=all",
    ];
    for page in pages {
        desk.open(1, page);
        desk.inspect(&page.replace(['/', '?', '='], "-"));
    }
    desk.browser.emulate(390, "light");
    desk.browser.click("#open-menu");
    desk.browser.sees("#areas", "Budgets");
    desk.inspect("menu");

    for (page, action, name) in [
        ("budgets/all", "remove-budget", "all"),
        ("budgets", "remove-project", "shop"),
        ("providers", "remove-provider", "trial"),
    ] {
        desk.open(1, page);
        desk.act(action, &[("confirm", name)]);
        desk.browser.sees("#s-done", "Remove");
        desk.browser
            .until(&format!("!document.querySelector('[data-key={name}]')"));
    }
    desk.sign_in(1, "viewer");
    for page in ["providers", "budgets", "budgets/fair"] {
        desk.open(1, page);
        desk.browser
            .until("document.querySelector('tbody') && !document.querySelector('[href*=\"do/\"], .why')");
    }
}
