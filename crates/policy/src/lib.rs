//! Parses and evaluates Cedar [`Policy`] text. The API has no generics, so no optimised crate instantiates Cedar code.
//!
//! This crate knows nothing about the state or policy versions. Invariants: a rule that fails to evaluate denies the
//! request, whereas Cedar alone would skip the rule; no policy text can overflow the stack.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod nesting;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::error::Error;
use std::sync::LazyLock;

use cedar_policy::{
    AuthorizationError, Authorizer, Context, Entities, Entity, EntityId, EntityTypeName, EntityUid, PolicyId,
    PolicySet, RestrictedExpression, Schema, ValidationMode, Validator,
};
use miette::Diagnostic;

/// The schema that policies are validated against, in Cedar's schema syntax.
pub const SCHEMA: &str = include_str!("palyra.cedarschema");
/// Maximum size of a policy in bytes. This also bounds the depth of the parse tree.
pub const TEXT_MAX: usize = 64 * 1024;
/// Maximum number of rules in a policy. Each request is evaluated against all of them.
const RULES_MAX: usize = 256;
/// Maximum depth of an expression. Each `&&` or `||` in a chain adds one level.
const DEPTH_MAX: usize = 64;
/// Maximum bytes in a rule's name, which appears in errors and the journal.
const NAME_MAX: usize = 63;
/// Maximum characters of a Cedar message, which may quote the policy. An error must fit into a gRPC trailer.
const MESSAGE_MAX: usize = 300;
/// Stack size for Cedar, which recurses with large frames when unoptimised. Only touched pages use memory.
const STACK: usize = 64 * 1024 * 1024;

static VALIDATOR: LazyLock<Validator> =
    LazyLock::new(|| Validator::new(SCHEMA.parse::<Schema>().expect("the schema is valid")));

/// The schema of release 0.3, which ends before `connect`. A rule that was valid then stays valid.
static OLDER_VALIDATOR: LazyLock<Validator> = LazyLock::new(|| {
    let older = SCHEMA.split("action connect ").next().unwrap_or_default();
    Validator::new(older.parse::<Schema>().expect("the schema is valid"))
});

/// The names of the schema's types, parsed once.
static TYPES: LazyLock<[EntityTypeName; 6]> = LazyLock::new(|| {
    ["Role", "Operator", "Token", "Node", "OperatorLabels", "Action"]
        .map(|name| name.parse().expect("the name is valid"))
});

/// An action of the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// A capability is invoked.
    Invoke,
    /// A tool is run.
    Run,
    /// The files of another operator's job are downloaded.
    ReadFiles,
    /// A connection to a port of a node is opened.
    Connect,
}

impl Action {
    /// The action's name in the schema.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Action::Invoke => "invoke",
            Action::Run => "run",
            Action::ReadFiles => "read_files",
            Action::Connect => "connect",
        }
    }
}

/// All inputs to a policy decision, other than the policy itself.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The operator's name.
    pub operator: &'a str,
    /// The token's name; empty for a call with a certificate.
    pub token: &'a str,
    /// The role that the call acts with.
    pub role: &'a str,
    /// The action.
    pub action: Action,
    /// The capability, tool or port.
    pub name: &'a str,
    /// For [`Action::Invoke`]: the number of nodes in the job's rollout, or 1 for a single job.
    pub targets: u32,
    /// The node's device id.
    pub node_id: &'a str,
    /// The node's name.
    pub node_name: &'a str,
    /// The node's platform.
    pub platform: &'a str,
    /// The node's labels.
    pub labels: &'a BTreeMap<String, String>,
    /// The labels that operators set, which `labels` includes.
    pub operator_labels: &'a BTreeMap<String, String>,
}

/// The result of evaluating a policy for a request. The default denies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// Names of the rules that decided or failed, sorted; none when no rule matched.
    pub rules: Vec<String>,
    /// The cause, when the evaluation failed.
    pub error: Option<String>,
}

impl Decision {
    /// Returns a human-readable reason for the decision, such as "no rule permits it".
    #[must_use]
    pub fn reason(&self) -> String {
        match (self.rules.first(), &self.error) {
            (Some(rule), Some(error)) => format!("rule {rule} failed: {error}"),
            (None, Some(error)) => format!("the policy failed: {error}"),
            (Some(rule), None) if self.allowed => format!("rule {rule} permits it"),
            (Some(rule), None) => format!("rule {rule} forbids it"),
            (None, None) if self.allowed => "no policy is in force, and the role allows it".to_owned(),
            (None, None) => "no rule permits it".to_owned(),
        }
    }
}

/// A parsed policy. A rule is named by its `@id`, or `policy0`, `policy1`, … by its position.
#[derive(Debug)]
pub struct Policy {
    text: String,
    rules: PolicySet,
}

impl Policy {
    /// Parses Cedar text.
    ///
    /// # Errors
    /// A message, with line and column where Cedar gives them: bad syntax, a limit, a template, a name used twice.
    pub fn parse(text: &str) -> Result<Policy, String> {
        if text.len() > TEXT_MAX {
            return Err(format!("it has {} bytes; the limit is {TEXT_MAX}", text.len()));
        }
        nesting::check(text).map_err(|(offset, cause)| format!("{}: {cause}", position(text, offset)))?;
        stacker::grow(STACK, || {
            let rules = PolicySet::from_str_with_depth_limit(text, DEPTH_MAX);
            let policy = Policy {
                text: text.to_owned(),
                rules: rules.map_err(|error| describe(text, &error))?,
            };
            policy.check_rules()?;
            Ok(policy)
        })
    }

    fn check_rules(&self) -> Result<(), String> {
        if self.rules.num_of_templates() > 0 {
            return Err("it has a template; name an entity in place of ?principal or ?resource".to_owned());
        }
        match self.rule_count() {
            0 => return Err("it has no rule, and would deny everything".to_owned()),
            count if count > RULES_MAX => {
                return Err(format!("it has {count} rules; the limit is {RULES_MAX}"));
            }
            _ => {}
        }
        let mut names = BTreeSet::new();
        for rule in self.rules.policies() {
            let name = self.name_of(rule.id());
            if name.is_empty() || name.len() > NAME_MAX || name.contains(char::is_control) {
                return Err(format!(
                    "the @id of {} must be one line of 1 to {NAME_MAX} bytes",
                    rule.id()
                ));
            }
            if let Some(name) = names.replace(name) {
                return Err(format!("two rules are named {name:?}"));
            }
        }
        Ok(())
    }

    /// Validates the policy against [`SCHEMA`] in strict mode, and returns Cedar's warnings.
    ///
    /// # Errors
    /// The error that comes first in the text, with line and column.
    pub fn validate(&self) -> Result<Vec<String>, String> {
        stacker::grow(STACK, || {
            let result = VALIDATOR.validate(&self.rules, ValidationMode::Strict);
            let older = OLDER_VALIDATOR.validate(&self.rules, ValidationMode::Strict);
            let (errors, of_connect): (Vec<_>, Vec<_>) = result.validation_errors().partition(|error| {
                older
                    .validation_errors()
                    .any(|it| it.policy_id() == error.policy_id())
            });
            if let Some(error) = errors.into_iter().min_by_key(|error| offset_of(*error)) {
                return Err(describe(&self.text, error));
            }
            let warnings = result.validation_warnings();
            let failing = of_connect
                .into_iter()
                .filter(|it| !self.is_permit(it.policy_id()));
            let failing = failing.map(|it| {
                format!(
                    "this rule may fail for a connection, and so deny it: {}",
                    describe(&self.text, it)
                )
            });
            Ok(warnings
                .map(|warning| describe(&self.text, warning))
                .chain(failing)
                .collect())
        })
    }

    /// The number of rules.
    #[must_use]
    pub fn rule_count(&self) -> usize {
        self.rules.num_of_policies()
    }

    /// The text of the rule with this name.
    #[must_use]
    pub fn rule_text(&self, name: &str) -> Option<String> {
        let rule = self
            .rules
            .policies()
            .find(|rule| self.name_of(rule.id()) == name)?;
        Some(rule.to_string())
    }

    /// Type and id of each entity that a rule names.
    #[must_use]
    pub fn entities(&self) -> BTreeSet<(String, String)> {
        let named = self
            .rules
            .policies()
            .flat_map(cedar_policy::Policy::entity_literals);
        named
            .map(|uid| (uid.type_name().to_string(), uid.id().unescaped().to_owned()))
            .collect()
    }

    /// Evaluates a request. It is allowed only if a rule permits it, no rule forbids it, and no rule fails to evaluate.
    #[must_use]
    pub fn decide(&self, request: &Request<'_>) -> Decision {
        stacker::grow(STACK, || {
            self.evaluate(request).unwrap_or_else(|error| Decision {
                error: Some(shortened(&error.to_string())),
                ..Decision::default()
            })
        })
    }

    fn evaluate(&self, request: &Request<'_>) -> Result<Decision, Box<dyn Error>> {
        let action = request.action;
        let (request, entities) = to_cedar(request)?;
        let response = Authorizer::new().is_authorized(&request, &self.rules, &entities);
        let diagnostics = response.diagnostics();
        // A rule for every action, such as `permit (principal, action, resource)`, must open neither other people's
        // files nor a port.
        let counts = |id: &PolicyId| {
            let names_it = |rule: &cedar_policy::Policy| {
                rule.entity_literals()
                    .iter()
                    .any(|it| Some(it) == request.action())
            };
            !matches!(action, Action::ReadFiles | Action::Connect)
                || !self.is_permit(id)
                || self.rules.policy(id).is_some_and(names_it)
        };
        let failures = diagnostics
            .errors()
            .filter(|AuthorizationError::PolicyEvaluationError(it)| {
                action != Action::Connect || counts(it.policy_id())
            })
            .map(|AuthorizationError::PolicyEvaluationError(error)| {
                (self.name_of(error.policy_id()), error.inner().to_string())
            });
        if let Some((rule, error)) = failures.min() {
            return Ok(Decision {
                allowed: false,
                rules: vec![rule],
                error: Some(shortened(&error)),
            });
        }
        let is_permitted = response.decision() == cedar_policy::Decision::Allow;
        let mut rules: Vec<String> = diagnostics
            .reason()
            .filter(|id| counts(id))
            .map(|id| self.name_of(id))
            .collect();
        rules.sort();
        Ok(Decision {
            allowed: is_permitted && !rules.is_empty(),
            rules,
            error: None,
        })
    }

    fn is_permit(&self, id: &PolicyId) -> bool {
        self.rules
            .policy(id)
            .is_some_and(|it| it.effect() == cedar_policy::Effect::Permit)
    }

    fn name_of(&self, id: &PolicyId) -> String {
        // Avoid `Policy::annotation`, because it parses the key again on every call.
        let mut annotations = self
            .rules
            .policy(id)
            .into_iter()
            .flat_map(cedar_policy::Policy::annotations);
        let named = annotations.find(|(key, _)| *key == "id");
        named.map_or_else(|| id.to_string(), |(_, name)| name.to_owned())
    }
}

fn to_cedar(request: &Request<'_>) -> Result<(cedar_policy::Request, Entities), Box<dyn Error>> {
    let [role, operator, token, node, labels, action] = TYPES.clone();
    let uid = |kind, id: &str| EntityUid::from_type_name_and_id(kind, EntityId::new(id));
    let pair = |key: &str, value: &str| (key.to_owned(), RestrictedExpression::new_string(value.to_owned()));
    // Use the call's role, not the operator's. Otherwise an admin's restricted token would match Role::"admin".
    let mut principal = uid(operator, request.operator);
    let role = HashSet::from([uid(role, request.role)]);
    let mut entities = vec![Entity::new_no_attrs(principal.clone(), role)];
    if !request.token.is_empty() {
        let owner = HashSet::from([principal]);
        principal = uid(token, &format!("{}/{}", request.operator, request.token));
        entities.push(Entity::new_no_attrs(principal.clone(), owner));
    }
    let resource = uid(node, request.node_id);
    let labels = uid(labels, request.node_id);
    let tags = request
        .operator_labels
        .iter()
        .map(|(key, value)| pair(key, value));
    entities.push(Entity::new_with_tags(labels.clone(), [], [], tags)?);
    let attributes = [
        (
            "operator_labels".to_owned(),
            RestrictedExpression::new_entity_uid(labels),
        ),
        pair("name", request.node_name),
        pair("platform", request.platform),
    ];
    let tags = request.labels.iter().map(|(key, value)| pair(key, value));
    entities.push(Entity::new_with_tags(resource.clone(), attributes, [], tags)?);
    let targets = RestrictedExpression::new_long(request.targets.into());
    let context = Context::from_pairs(match request.action {
        Action::Invoke | Action::ReadFiles => {
            vec![pair("capability", request.name), ("targets".to_owned(), targets)]
        }
        Action::Run => vec![pair("tool", request.name)],
        Action::Connect => vec![pair("port", request.name)],
    })?;
    let action = uid(action, request.action.as_str());
    Ok((
        cedar_policy::Request::new(principal, action, resource, context, None)?,
        Entities::from_entities(entities, None)?,
    ))
}

fn offset_of(diagnostic: &dyn Diagnostic) -> Option<usize> {
    Some(diagnostic.labels()?.next()?.offset())
}

fn describe(text: &str, diagnostic: &dyn Diagnostic) -> String {
    let mut message = diagnostic.to_string();
    if let Some(span) = diagnostic.labels().and_then(|mut spans| spans.next()) {
        message = format!("{}: {message}", position(text, span.offset()));
        message.extend(span.label().map(|label| format!(", {label}")));
    }
    message.extend(diagnostic.help().map(|help| format!(" ({help})")));
    shortened(&message)
}

fn position(text: &str, offset: usize) -> String {
    let before = text.get(..offset).unwrap_or(text);
    let column = before.chars().rev().take_while(|symbol| *symbol != '\n').count();
    format!("line {}, column {}", before.split('\n').count(), column + 1)
}

fn shortened(message: &str) -> String {
    let mut kept = message.replace(char::is_control, " ");
    if let Some((end, _)) = kept.char_indices().nth(MESSAGE_MAX) {
        kept.replace_range(end.., "…");
    }
    kept
}
