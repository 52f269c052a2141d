//! Console actions. Each [`Action`] shows a confirmation form, makes one API call, and shows the result.
//!
//! Only a `POST` changes anything. The target's name comes from the cluster, never from the URL. A bulk action affects
//! only the targets that its preview showed.

pub(crate) mod editor;
mod fields;
pub(crate) mod input;
mod results;
pub(crate) mod rollout;
pub(crate) mod table;
mod targets;

use palyra_proto::calls;
use palyra_types::Id;
use palyra_types::labels::Changes;

use crate::pages;
use crate::params::Params;
use crate::view::{Body, Button, Field, Form, Page, Section, Span, text};
use crate::visit::Offer;
use crate::visit::{Failure, Result, Visit, refusal};
use crate::words::{quoted, visible};
use results::Then;
pub(crate) use targets::request_sections;
use targets::{Found, Target};

/// How destructive an action is. This decides how the user confirms it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    None,
    /// The action stops work or denies access. Its button is red.
    Some,
    /// The action is irreversible. The user must type the target's name.
    Lasting,
}

/// An input field of an action's form. Its name is also the name of the API request field that it sets.
enum Input {
    Optional(&'static str, &'static str),
    Required(&'static str, &'static str),
    Json(&'static str, &'static str),
    /// Required text of several lines.
    Lines(&'static str, &'static str),
    /// Optional `KEY=VALUE` pairs for a map field, separated by commas.
    Pairs(&'static str, &'static str),
    /// A drop-down list of (value, label) pairs. The first pair is the default.
    Choice(
        &'static str,
        &'static str,
        &'static [(&'static str, &'static str)],
    ),
    /// A value taken from the URL's query.
    Given(&'static str),
    Fixed(&'static str, &'static str),
    /// Changes of labels, typed into the field `labels`. They are sent as `set_labels` and `remove_labels`.
    Labels,
}

/// The definition of a console action. All actions are listed in [`table`].
pub(crate) struct Action {
    name: &'static str,
    label: &'static str,
    call: &'static str,
    target: Target,
    damage: Damage,
    consequence: &'static str,
    inputs: &'static [Input],
    /// The equivalent CLI command. `{field}` is replaced by the field's value; options with empty values are omitted.
    command: &'static str,
    then: Then,
    /// The page to return to. `{}` is replaced by the target.
    back: &'static str,
}

/// The response to a submitted form.
#[derive(Debug)]
pub enum Outcome {
    /// A redirect to a path relative to the console's root.
    Redirect(String),
    /// A result page that is shown once, or the form again with an error.
    Page(Page),
}

pub(crate) fn named(name: &str) -> Result<&'static Action> {
    table::ALL
        .iter()
        .copied()
        .find(|action| action.name == name)
        .ok_or_else(pages::missing)
}

/// Runs the action `name` with the submitted form values.
pub async fn submit(visit: &Visit<'_>, name: &str, given: &Params) -> Result<Outcome> {
    let action = named(name)?;
    if action.name == table::START_ROLLOUT.name {
        return Ok(rollout::submit(visit, given).await);
    }
    if editor::named(name).is_some() {
        return editor::submit(visit, action, given).await;
    }
    match action.carry_out(visit, given).await {
        Err(failure) => Ok(Outcome::Page(action.again(visit, given, failure).await)),
        done => done,
    }
}

impl Action {
    /// Returns a button that opens this action's form for one target, if the action [is offered](Action::is_offered).
    pub(crate) fn button(&self, visit: &Visit<'_>, target: impl std::fmt::Display) -> Span {
        self.button_with(visit, &Params::of(self.target.field(), target))
    }

    /// Like [`Action::button`], for a form that starts with the given values.
    pub(crate) fn button_with(&self, visit: &Visit<'_>, given: &Params) -> Span {
        Span::Button(self.control(visit, given)).when(self.is_offered(visit))
    }

    /// Whether pages show this action. Viewers see only those that they may use. Operators see an admin's actions as
    /// disabled buttons, which name the required role.
    pub(crate) fn is_offered(&self, visit: &Visit<'_>) -> bool {
        self.is_open(visit) && (!visit.is_viewer() || visit.may(self.call))
    }

    /// Whether the visitor's limit to teams or to work allows this action.
    pub(crate) fn is_open(&self, visit: &Visit<'_>) -> bool {
        visit.calls.is_open(self.call)
    }

    /// Returns a button that opens this action's form with the given values.
    pub(crate) fn control(&self, visit: &Visit<'_>, given: &Params) -> Button {
        let off = match visit.calls.offer(self.call) {
            Offer::NeedsRole(needed) => {
                format!(
                    "requires the {} role; your role is {}",
                    needed.as_str(),
                    visit.role.as_str()
                )
            }
            Offer::Disabled(reason) => reason,
            Offer::Enabled | Offer::Hidden if !visit.has_quorum => "the cluster has no quorum".to_owned(),
            Offer::Enabled | Offer::Hidden => String::new(),
        };
        let style = match (self.damage, &self.then) {
            (Damage::Some | Damage::Lasting, _) => "danger",
            (Damage::None, Then::Pin | Then::Admitted) => "main",
            (Damage::None, _) => "",
        };
        Button {
            label: self.label.to_owned(),
            to: given.at(&format!("do/{}", self.name)),
            style,
            off,
        }
    }

    pub(crate) fn done(&self) -> String {
        format!("{}: done.", self.label)
    }

    /// Builds the page that shows this action's form.
    pub(crate) async fn page(&self, visit: &Visit<'_>, given: &Params) -> Result<Page> {
        let found = self.target.find(visit, self, given).await?;
        Ok(self.form(visit, found, &visit.request_id))
    }

    async fn carry_out(&self, visit: &Visit<'_>, given: &Params) -> Result<Outcome> {
        let mut request = self.request(given);
        for input in self.inputs {
            if let Input::Required(name, label) = input
                && !given.has(name)
            {
                return Err(refusal("invalid", format!("“{label}” is empty"), "fill it in"));
            }
            if let Input::Pairs(name, _) = input {
                let listed = with_commas(given.get(name));
                let pairs = listed.split(',').map(str::trim);
                request = pairs.fold(request.without(&[name]), |request, pair| request.and(name, pair));
            }
        }
        if self.damage == Damage::Lasting {
            self.check_confirmation(given, &self.target.find(visit, self, given).await?.to_type)?;
        }
        if matches!(self.target, Target::Capability) && !input::is_raw(given, given.get("payload")) {
            let parameters =
                targets::parameters(visit, given.get("device_id"), given.get("capability")).await?;
            request = request.with("payload", input::json(&parameters, given, given.get("payload"))?);
        }
        if self.changes_labels() {
            request = with_label_changes(&request)?;
        }
        request = request.and("request_id", given.get("request_id"));
        let answer = visit.calls.call(self.call, request).await?;
        let outcome = self.then.outcome(visit, self, given, answer.clone())?;
        Ok(self.warn_if_unconfirmed(&answer, outcome))
    }

    /// The field in which the user types the target's name, if the action is irreversible.
    fn confirmation(&self, name: &str) -> Option<Field> {
        (self.damage == Damage::Lasting).then(|| Field {
            name: "confirm",
            label: format!("This cannot be undone. Type {name} to confirm"),
            required: true,
            ..Field::default()
        })
    }

    fn check_confirmation(&self, given: &Params, name: &str) -> Result<()> {
        if self.damage != Damage::Lasting || given.get("confirm") == name {
            return Ok(());
        }
        let cause = "the name that you typed does not match";
        Err(refusal("invalid", cause, "nothing was changed"))
    }

    /// Adds a warning to the outcome if the call has ended an access, and the log archive has not confirmed that.
    fn warn_if_unconfirmed(&self, answer: &[u8], outcome: Outcome) -> Outcome {
        let path = calls::ENDINGS
            .iter()
            .find(|path| path.rsplit('.').next() == Some(self.call));
        let write = path.and_then(|path| calls::encoded_ending(path, answer));
        let Some((cause, _)) = write.and_then(|write| write.archival().problem()) else {
            return outcome;
        };
        let mut page = match outcome {
            Outcome::Page(page) => page,
            Outcome::Redirect(_) => Page::new(self.area(), self.label, Vec::new(), Vec::new()).still(),
        };
        let line = format!("The change is in effect, but {cause}. The loss of all replicas could undo it.");
        let warning = Section::note("Not confirmed", "warn", vec![text(line)]);
        page.sections.insert(0, warning.command("palyra backup status"));
        Outcome::Page(page)
    }

    /// Shows the submitted form again with the error. The form reuses its request id if the error is retryable or the
    /// outcome is unknown.
    async fn again(&self, visit: &Visit<'_>, given: &Params, failure: Failure) -> Page {
        let found = self.target.find(visit, self, given).await;
        let found = found.unwrap_or_else(|_| Found::unseen(given));
        let request_id = if failure.unknown || failure.retryable {
            given.get("request_id")
        } else {
            &visit.request_id
        };
        let mut page = self.form(visit, found, request_id);
        page.sections.insert(0, pages::refused(&failure));
        Page {
            refused: failure.class,
            ..page
        }
    }

    /// Builds the API request. Form fields that the action does not declare are ignored.
    fn request(&self, given: &Params) -> Params {
        let target = given.only(&[self.target.field()]);
        self.inputs.iter().fold(target, |request, input| match *input {
            Input::Fixed(name, value) => request.and(name, value),
            Input::Labels => request.and("labels", given.get("labels")),
            Input::Choice(name, _, options) if !given.has(name) => request.and(name, options[0].0),
            Input::Optional(name, _)
            | Input::Required(name, _)
            | Input::Pairs(name, _)
            | Input::Json(name, _)
            | Input::Lines(name, _)
            | Input::Choice(name, ..)
            | Input::Given(name) => request.and(name, given.get(name)),
        })
    }

    fn form(&self, visit: &Visit<'_>, found: Found, request_id: &str) -> Page {
        let request = self.request(&found.given).and("task", self.task(&found.given));
        let mut fields: Vec<Field> = self
            .inputs
            .iter()
            .filter_map(|input| input.field(&request))
            .collect();
        found.limit_scope(&mut fields);
        let shown = found.add_inputs(&mut fields, &request);
        let typed: Vec<&str> = fields.iter().map(|field| field.name).collect();
        fields.extend(self.confirmation(&found.to_type));
        let pattern = self.pattern(&request);
        let command = fill(&pattern, &shown);
        let mut submit = self.control(visit, &Params::default());
        if let Some(label) = &found.submit_label {
            submit.label = visible(label);
        }
        if submit.off.is_empty() {
            submit.off = visible(&found.obstacle);
        }
        let form = Form {
            to: submit.to.clone(),
            lead: self.consequence.to_owned(),
            hidden: input::carry(&found.kept, request.without(&typed)).and("request_id", request_id),
            fields,
            submit,
            back: self.back(&request),
            pattern,
            edits: false,
        };
        let mut sections = found.sections;
        let place = if matches!(self.target, Target::Selection(_)) {
            0
        } else {
            sections.len()
        };
        sections.insert(place, Section::new("Confirm", Body::Form(form)).command(&command));
        Page::new(
            self.area(),
            format!("{} {}", self.label, found.name).trim_end(),
            Vec::new(),
            sections,
        )
        .still()
    }

    /// The pattern of the equivalent command. Only `palyra node label` takes several targets at once.
    fn pattern(&self, request: &Params) -> String {
        if matches!(self.target, Target::Bundle) {
            // `fill` replaces one placeholder in each word.
            return self.command.replace("{version}", &quoted(request.get("version")));
        }
        if self.changes_labels() || request.only(&["ids"]).pairs().count() < 2 {
            return self.command.to_owned();
        }
        format!("echo {{ids}} | xargs -n 1 {}", self.command.replace(" {ids}", ""))
    }

    fn changes_labels(&self) -> bool {
        self.inputs.iter().any(|input| matches!(input, Input::Labels))
    }

    fn area(&self) -> &'static str {
        self.back.split('/').next().unwrap_or_default()
    }

    /// The id of the task on whose page an approval is decided, or an empty string.
    fn task<'a>(&self, given: &'a Params) -> &'a str {
        let is_task = matches!(self.target, Target::Approval) && Id::parse(given.get("task")).is_some();
        if is_task { given.get("task") } else { "" }
    }

    fn back(&self, given: &Params) -> String {
        if !self.task(given).is_empty() {
            return format!("tasks/{}", self.task(given));
        }
        let target: String =
            form_urlencoded::byte_serialize(given.get(self.target.field()).as_bytes()).collect();
        // A redirect's path must not contain escapes, and the colon of a memory scope needs none.
        self.back.replace("{}", &target.replace("%3A", ":"))
    }
}

impl Input {
    fn field(&self, values: &Params) -> Option<Field> {
        let (name, label, options) = match *self {
            Input::Optional(name, label) | Input::Pairs(name, label) => {
                (name, format!("{label} (optional)"), &[][..])
            }
            Input::Required(name, label) | Input::Json(name, label) | Input::Lines(name, label) => {
                (name, label.to_owned(), &[][..])
            }
            Input::Choice(name, label, options) => (name, label.to_owned(), options),
            Input::Labels => ("labels", "Labels".to_owned(), &[][..]),
            Input::Given(_) | Input::Fixed(..) => return None,
        };
        Some(Field {
            name,
            label,
            value: values.get(name).to_owned(),
            required: matches!(self, Input::Required(..) | Input::Labels),
            multiline: matches!(self, Input::Json(..) | Input::Lines(..)),
            options: options
                .iter()
                .map(|(value, label)| ((*value).to_owned(), (*label).to_owned()))
                .collect(),
            inputs: Vec::new(),
        })
    }
}

/// Replaces the text of an [`Input::Labels`] with the fields of the API request.
fn with_label_changes(request: &Params) -> Result<Params> {
    let changes = Changes::parse_line(request.get("labels"));
    let changes = changes.map_err(|cause| refusal("invalid", cause, "nothing was changed"))?;
    let mut request = request.without(&["labels"]);
    for (name, value) in &changes.set {
        request = request.and("set_labels", format_args!("{name}={value}"));
    }
    Ok(changes
        .remove
        .iter()
        .fold(request, |request, name| request.and("remove_labels", name)))
}

/// Rewrites `a=1 b=2` as `a=1,b=2`, which is one argument of a command. White space within a value stays.
fn with_commas(labels: &str) -> String {
    let words = labels.split_whitespace().map(|word| word.trim_matches(','));
    if words
        .clone()
        .all(|word| Changes::is_change(word) && !word.starts_with('='))
    {
        words.collect::<Vec<_>>().join(",")
    } else {
        labels.to_owned()
    }
}

/// Fills a command pattern with shell-quoted values.
fn fill(pattern: &str, values: &Params) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in pattern.split(' ') {
        match word.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
            None => words.push(word.to_owned()),
            Some(("labels", _)) if values.has("labels") => {
                words.push(quoted(&with_commas(values.get("labels"))));
            }
            Some((name, unit)) if values.has(name) => words.extend(
                values
                    .only(&[name])
                    .pairs()
                    .map(|(_, value)| quoted(value) + unit),
            ),
            Some(_) => drop(words.pop_if(|last| last.starts_with("--"))),
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_labels_several_nodes_names_them_before_the_changes() {
        let request = Params::parse(b"ids=a&ids=b&labels=k%3D1+old-");
        assert_eq!(
            fill(&table::LABEL.pattern(&request), &request),
            "palyra node label a b k=1,old-"
        );
        assert_eq!(with_commas("site=new york"), "site=new york");
    }

    #[test]
    fn submitted_form_can_set_only_the_fields_that_its_action_declares() {
        let sent = Params::parse(b"id=7&decision=allow&scope=timeboxed&reason=+it%27s+late+");
        let request = table::DENY.request(&sent);
        assert_eq!(request.to_string(), "id=7&decision=deny&reason=it%27s+late");
        assert_eq!(
            fill(table::DENY.command, &request),
            "palyra approval decide 7 --deny --reason 'it'\\''s late'"
        );
        assert_eq!(
            fill(table::DENY.command, &Params::of("id", 7)),
            "palyra approval decide 7 --deny"
        );
    }
}
