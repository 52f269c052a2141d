//! Words journal rows as sentences with names and links. The sentences are in `sentences.txt`.
//!
//! A sentence uses only the row as the API returned it, so it cannot show a detail that is hidden from a viewer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use futures::future::join_all;
use palyra_proto::journal::v1::Row as Entry;
use palyra_proto::task::v1::GetTaskResponse;
use palyra_types::Id;

use crate::params::Params;
use crate::view::{Line, Span, because, item, link, mono, strong, text, tone};
use crate::visit::Visit;
use crate::words::{count, excerpt, short, spaced};

/// The most tasks whose titles are fetched for one page, with one call each.
const TASKS_MAX: usize = 12;
/// The most characters of a value or a reason in a sentence. The row's own page shows all of them.
const VALUE_MAX: usize = 160;
/// The details in which a row may carry the name of its subject.
const NAMES: [&str; 2] = ["name", "device_name"];

/// One line of `sentences.txt`.
struct Sentence {
    /// `DETAIL=VALUE`, `DETAIL`, or empty.
    condition: &'static str,
    tone: &'static str,
    template: &'static str,
}

static SENTENCES: LazyLock<BTreeMap<&str, Vec<Sentence>>> = LazyLock::new(|| {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    let split = |text: &'static str| text.trim_start().split_once(' ');
    let lines = include_str!("sentences.txt").lines();
    for (head, rest) in lines.filter(|line| !line.starts_with('#')).filter_map(split) {
        let (action, condition) = head.split_once('?').unwrap_or((head, ""));
        all.entry(action)
            .or_default()
            .extend(split(rest).map(|(tone, template)| Sentence {
                condition,
                tone,
                template,
            }));
    }
    all
});

fn detail<'a>(entry: &'a Entry, name: &str) -> &'a str {
    entry.detail.get(name).map_or("", String::as_str)
}

impl Sentence {
    fn applies(&self, entry: &Entry) -> bool {
        match self.condition.split_once('=') {
            Some((name, value)) => detail(entry, name) == value,
            None => self.condition.is_empty() || !detail(entry, self.condition).is_empty(),
        }
    }
}

/// The names of the objects that a page's rows mention.
#[derive(Default)]
pub(crate) struct Names {
    /// Objects that still exist and have a page, by id.
    stored: BTreeMap<String, String>,
    /// Names that the rows themselves carry. They outlive the objects.
    recorded: BTreeMap<String, String>,
    /// Each `ACTION SUBJECT` of a removal among the rows. Such an object has no page to link to.
    removed: BTreeSet<String>,
    /// The task that started a job, run or approval, by the id of that work.
    started_by: BTreeMap<String, String>,
}

impl Names {
    /// Collects the names for `rows`. `stored` has the `names` and `titles` of the API's response.
    pub(crate) async fn of(
        visit: &Visit<'_>,
        rows: &[Entry],
        stored: [BTreeMap<String, String>; 2],
    ) -> Names {
        let mut names = Names {
            stored: stored.into_iter().flatten().collect(),
            ..Names::default()
        };
        let mut tasks = BTreeSet::new();
        for row in rows {
            names.learn(row);
            if row.action.starts_with("task.") && tasks.len() < TASKS_MAX {
                tasks.insert(&row.subject);
            }
        }
        // The API decides who may see a task's title, which is the start of its prompt.
        let ask = |id| visit.ask::<GetTaskResponse>("TaskService/GetTask", Params::of("id", id));
        let calls: Vec<_> = tasks.into_iter().map(ask).collect();
        for task in join_all(calls)
            .await
            .into_iter()
            .filter_map(|found| found.ok()?.task)
        {
            let title = match task.title.as_str() {
                "" => format!("{} of {}", short(&task.id), task.owner),
                title => format!("“{}”", excerpt(title, 48)),
            };
            names.stored.insert(task.id, title);
        }
        names
    }

    fn learn(&mut self, row: &Entry) {
        let mut record = |id: &str, details: &[&str]| {
            let name = details
                .iter()
                .map(|name| detail(row, name))
                .find(|name| !name.is_empty());
            if let Some(name) = name.filter(|_| !id.is_empty()) {
                self.recorded
                    .entry(id.to_owned())
                    .or_insert_with(|| name.to_owned());
            }
        };
        record(detail(row, "device"), &["device_name"]);
        record(detail(row, "run"), &["tool"]);
        match row.action.split('.').next() {
            Some("dispatch" | "run") => record(&row.subject, &["capability", "tool"]),
            Some("cluster") => record(&format!("replica/{}", row.subject), &NAMES),
            _ => record(&row.subject, &NAMES),
        }
        if row.action.ends_with(".removed") {
            self.removed.insert(format!("{} {}", row.action, row.subject));
        }
        if row.action == "task.recorded" && !detail(row, "work").is_empty() {
            self.started_by
                .insert(detail(row, "work").to_owned(), row.subject.clone());
        }
    }

    fn name(&self, id: &str) -> Option<&String> {
        self.stored.get(id).or_else(|| self.recorded.get(id))
    }

    /// Links to an object that still exists. Otherwise shows its recorded name, or else its short id.
    fn object(&self, list: &str, id: &str) -> Span {
        match (self.stored.get(id), self.recorded.get(id)) {
            (Some(name), _) => item(list, id, name),
            (None, Some(name)) => strong(name),
            (None, None) if Id::parse(id).is_some() => mono(short(id)),
            (None, None) => strong(plain_actor(id)),
        }
    }

    /// The row's actor, by name.
    pub(crate) fn actor(&self, entry: &Entry) -> Span {
        let id = entry.actor.trim_start_matches("node/");
        text(self.name(id).map_or(plain_actor(&entry.actor), String::as_str))
    }

    /// The row's details, except its reason, as `name=value` with names in place of ids.
    pub(crate) fn details(&self, entry: &Entry) -> String {
        let others = entry.detail.iter().filter(|(name, _)| *name != "reason");
        let pairs = others.map(|(name, value)| format!("{name}={}", self.name(value).unwrap_or(value)));
        Vec::from_iter(pairs).join(" ")
    }

    /// Returns the row's colour class and its sentence.
    pub(crate) fn sentence(&self, entry: &Entry) -> (&'static str, Line) {
        let mut known = SENTENCES.get(entry.action.as_str()).into_iter().flatten();
        let (colour, mut line) = match known.find(|sentence| sentence.applies(entry)) {
            Some(sentence) => (sentence.tone, self.fill(sentence.template, entry)),
            // A newer replica may write actions that this one does not know.
            None => (
                "idle",
                vec![mono(&entry.action), self.object("nodes", &entry.subject)],
            ),
        };
        let task = entry
            .detail
            .get("task")
            .or_else(|| self.started_by.get(&entry.subject));
        if let Some(id) = task.filter(|id| Id::parse(id).is_some()) {
            let title = self.stored.get(id).map_or(short(id), String::as_str);
            line.push(link(format!("tasks/{id}"), &format!("in task {title}")));
        }
        line.push(because(reason(entry)));
        line.retain(|span| !matches!(span, Span::Nothing));
        match colour {
            "state" => (tone(detail(entry, "state")), line),
            colour => (colour, line),
        }
    }

    fn fill(&self, template: &str, entry: &Entry) -> Line {
        let mut line = Vec::new();
        // Splitting at the delimiters puts optional groups, and placeholders within a group, at the odd positions.
        for (position, group) in template.split(['[', ']']).enumerate() {
            let (mut spans, mut is_complete) = (Vec::new(), true);
            for (position, piece) in group.split(['{', '}']).enumerate() {
                let is_placeholder = position % 2 == 1;
                let span = if is_placeholder {
                    self.value(piece, entry)
                } else {
                    text(piece.trim())
                };
                is_complete &= !(is_placeholder && matches!(span, Span::Nothing));
                spans.push(span);
            }
            if is_complete || position % 2 == 0 {
                line.append(&mut spans);
            }
        }
        line
    }

    fn value(&self, placeholder: &str, entry: &Entry) -> Span {
        let mut parts = placeholder.split(':');
        let kind = parts.next().unwrap_or_default();
        let value = parts
            .next()
            .map_or(entry.subject.as_str(), |name| detail(entry, name));
        match kind {
            "who" => entry
                .actor
                .strip_prefix("operator/")
                .map_or_else(|| text("The cluster"), strong),
            _ if value.is_empty() => Span::Nothing,
            "node" | "rollout" | "job" | "run" => self.object(&format!("{kind}s"), value),
            "task" => item("tasks", value, self.stored.get(value).map_or("", String::as_str)),
            "replica" => strong(
                self.name(&format!("replica/{value}"))
                    .map_or(value, String::as_str),
            ),
            _ if self.removed.contains(&format!("{kind}.removed {value}")) => strong(value),
            "receiver" => item("notifications", value, value),
            "schedule" | "key" | "budget" | "secret" | "deployment" => {
                item(&format!("{kind}s"), value, value)
            }
            "count" => value.parse().map_or(Span::Nothing, |number| {
                text(count(number, parts.next().unwrap_or_default()))
            }),
            "name" => strong(excerpt(plain_actor(value), VALUE_MAX)),
            "words" => text(spaced(value)),
            "text" => text(excerpt(value, VALUE_MAX)),
            _ => mono(format!("{{{placeholder}}}")),
        }
    }
}

/// The row's reason, which is an identifier from the cluster or an operator's text.
fn reason(entry: &Entry) -> String {
    let whole = detail(entry, "reason");
    // Rollouts, deployments and schedules store `paused by anna: TEXT`, and their sentences name the operator.
    let (head, rest) = whole.split_once(": ").unwrap_or((whole, ""));
    let named = head.rsplit_once("by ").map(|(_, name)| plain_actor(name));
    let is_repeated = named == Some(plain_actor(&entry.actor))
        && matches!(
            entry.action.split('.').next(),
            Some("rollout" | "deployment" | "schedule")
        );
    if is_repeated {
        excerpt(rest, VALUE_MAX)
    } else if whole.chars().all(|c| c.is_ascii_lowercase() || c == '_') {
        excerpt(&spaced(whole), VALUE_MAX)
    } else {
        excerpt(whole, VALUE_MAX)
    }
}

fn plain_actor(actor: &str) -> &str {
    actor.strip_prefix("operator/").unwrap_or(actor)
}
