//! The fixed tools. One table gives each tool's description and input schema, and checks its [`Arguments`].

use futures::future::BoxFuture;
use palyra_host::json as exact;
use palyra_proto::calls;
use serde_json::{Map, Value, json};

use self::Kind::{Flag, Json, Number, Text, Texts};
use super::message::quoted;
use super::output::{Failure, Outcome};
use super::{Exchange, reads, runs, work};

#[derive(Clone, Copy)]
enum Kind {
    Text,
    Texts,
    Number,
    Flag,
    /// The input of a capability or tool.
    Json,
}

/// A parameter's name, type and description. A name that ends with `!` is required.
type Parameter = (&'static str, Kind, &'static str);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    Adds,
    Deletes,
    /// Runs a program, which may do anything.
    Executes,
}

/// A fixed tool.
pub(super) struct Tool {
    pub(super) name: &'static str,
    description: &'static str,
    /// The path of a call. A caller whose role does not allow that call is not offered the tool.
    pub(super) call: &'static str,
    effect: Effect,
    parameters: &'static [Parameter],
    pub(super) run: for<'a> fn(&'a Exchange, &'a Arguments) -> BoxFuture<'a, Outcome>,
}

pub(super) const KEY: &str = "A unique text for this action. Repeating a call with the same key and arguments within \
    an hour returns the first outcome and starts nothing. Use a new key for each new action.";
const IDEMPOTENT: Parameter = ("key", Text, KEY);
const WAIT: Parameter = (
    "wait_seconds",
    Number,
    "How long to wait for the end. Default and maximum: 45",
);
const AFTER: Parameter = ("after", Text, "The value of `after` in the previous page");
const NODE: Parameter = ("node!", Text, "The node's name or id");
const INPUT: Parameter = (
    "input",
    Json,
    "The input, as its input_schema describes. Default: {}",
);
const SCOPE: Parameter = (
    "scope",
    Text,
    "project:NAME for a project's shared memory. Default: your own",
);
const SELECTOR: Parameter = (
    "selector",
    Text,
    "Labels, such as role=web,site in (a,b),env!=test,fact.os=debian",
);

pub(super) const INVOKE: Tool = Tool {
    name: "invoke",
    description: "Run a capability on one node, and return its result. A long job returns an id for wait.",
    call: calls::INVOKE.path,
    effect: Effect::Executes,
    parameters: &[
        NODE,
        ("capability!", Text, "A capability that describe_node lists"),
        INPUT,
        (
            "timeout_seconds",
            Number,
            "The job's time limit. Default: 30, or the capability's own if longer",
        ),
        WAIT,
        IDEMPOTENT,
    ],
    run: |exchange, arguments| Box::pin(work::invoke(exchange, arguments)),
};

pub(super) static TOOLS: [Tool; 11] = [
    Tool {
        name: "list_nodes",
        description: "List the fleet's machines (nodes) with their status, labels and the names of their capabilities.",
        call: calls::LIST_NODES.path,
        effect: Effect::Reads,
        parameters: &[
            SELECTOR,
            ("text", Text, "Words that must occur in the name or labels"),
            ("status", Text, "online, suspect, offline or gone"),
            ("limit", Number, "Default: 25"),
            AFTER,
        ],
        run: |exchange, arguments| Box::pin(reads::list_nodes(exchange, arguments)),
    },
    Tool {
        name: "describe_node",
        description: "Show a node's facts, and its capabilities with their descriptions and input schemas.",
        call: calls::GET_NODE.path,
        effect: Effect::Reads,
        parameters: &[NODE, ("capability", Text, "Show only this capability")],
        run: |exchange, arguments| Box::pin(reads::describe_node(exchange, arguments)),
    },
    INVOKE,
    Tool {
        name: "start_rollout",
        description: "Run a capability on many nodes, optionally in waves, and return the results grouped. Give either \
            selector or nodes. A large rollout may need a person's approval.",
        call: calls::START_ROLLOUT.path,
        effect: Effect::Executes,
        parameters: &[
            ("capability!", Text, "A capability that describe_node lists"),
            SELECTOR,
            ("nodes", Texts, "Names or ids of nodes"),
            INPUT,
            (
                "waves",
                Texts,
                "Cumulative sizes such as [\"1\", \"10%\"]; the rest follows in a last wave",
            ),
            (
                "max_failures",
                Text,
                "Pause above this many failures, such as 2 or 5%. Default with waves: 0",
            ),
            (
                "max_targets",
                Number,
                "Start nothing if more nodes than this are selected",
            ),
            ("timeout_seconds", Number, "Each job's time limit"),
            (
                "until_seconds",
                Number,
                "How long nodes, even offline ones, may wait for their turn. Default: 3600",
            ),
            WAIT,
            IDEMPOTENT,
        ],
        run: |exchange, arguments| Box::pin(work::start_rollout(exchange, arguments)),
    },
    Tool {
        name: "list_run_tools",
        description: "List the sandboxed tools that run can execute, with their input schemas.",
        call: calls::FLEET_POLICY.path,
        effect: Effect::Reads,
        parameters: &[("tool", Text, "Show only this tool")],
        run: |exchange, arguments| Box::pin(reads::list_run_tools(exchange, arguments)),
    },
    Tool {
        name: "run",
        description: "Execute a sandboxed tool on a worker. A person must approve it first: this returns an id and a \
            link for that person at once. Show the link, then call wait.",
        call: calls::CREATE_GRANT.path,
        effect: Effect::Executes,
        parameters: &[
            ("tool!", Text, "A tool that list_run_tools lists"),
            INPUT,
            ("reason", Text, "Why you need this run. The approver reads it"),
            (
                "network",
                Flag,
                "Let the tool reach the hosts that the cluster allows. Default: false",
            ),
            ("timeout_seconds", Number, "The run's time limit. Default: 600"),
            WAIT,
            IDEMPOTENT,
        ],
        run: |exchange, arguments| Box::pin(runs::run(exchange, arguments)),
    },
    Tool {
        name: "wait",
        description: "Wait for a job, a rollout, or a run and its approval, and return its state and result. Call it \
            again while the work has not finished.",
        call: calls::WAIT_DISPATCH.path,
        effect: Effect::Reads,
        parameters: &[
            ("id!", Text, "The id from invoke, start_rollout or run"),
            WAIT,
            ("offset", Number, "Continue a long result at this byte"),
        ],
        run: |exchange, arguments| Box::pin(work::wait(exchange, arguments)),
    },
    Tool {
        name: "search",
        description: "Search the journal of past jobs, runs, approvals and changes, including output. Newest first.",
        call: calls::SEARCH_RECORD.path,
        effect: Effect::Reads,
        parameters: &[
            (
                "query!",
                Text,
                "Words that must all occur, \"a phrase\", or a prefix*",
            ),
            ("limit", Number, "Default: 10"),
            AFTER,
        ],
        run: |exchange, arguments| Box::pin(reads::search(exchange, arguments)),
    },
    Tool {
        name: "remember",
        description: "Store a note in the cluster's memory, for later conversations. Never store secrets.",
        call: calls::REMEMBER.path,
        effect: Effect::Adds,
        parameters: &[
            ("text!", Text, "The note, at most 16 KiB"),
            (
                "name",
                Text,
                "A short name. A note with the same name is replaced",
            ),
            SCOPE,
            (
                "ttl_seconds",
                Number,
                "How long to keep the note. Default: until it is deleted",
            ),
            IDEMPOTENT,
        ],
        run: |exchange, arguments| Box::pin(reads::remember(exchange, arguments)),
    },
    Tool {
        name: "recall",
        description: "Find the stored notes that best match a question or some words.",
        call: calls::RECALL.path,
        effect: Effect::Reads,
        parameters: &[
            ("query!", Text, "A question or words"),
            SCOPE,
            (
                "limit",
                Number,
                "Default: 5. With fewer notes, more of each long note is shown",
            ),
        ],
        run: |exchange, arguments| Box::pin(reads::recall(exchange, arguments)),
    },
    Tool {
        name: "forget",
        description: "Delete one stored note.",
        call: calls::REMEMBER.path,
        effect: Effect::Deletes,
        parameters: &[("id!", Text, "The note's id, from recall or remember")],
        run: |exchange, arguments| Box::pin(reads::forget(exchange, arguments)),
    },
];

impl Kind {
    fn schema(self) -> Value {
        match self {
            Text => json!({"type": "string"}),
            Texts => json!({"type": "array", "items": {"type": "string"}}),
            Number => json!({"type": "integer", "minimum": 0}),
            Flag => json!({"type": "boolean"}),
            Json => json!({"type": "object", "additionalProperties": true}),
        }
    }

    /// Converts a value to this type. Models often put numbers, lists and objects into strings, and the reverse.
    fn read(self, value: Value) -> Option<Value> {
        let unquoted = exact::string(&value).and_then(|text| exact::parse(text.as_bytes()).ok());
        match (self, value) {
            (Text, value) if exact::number(&value).is_some() => exact::number(&value).map(Value::from),
            (Text, value) => Some(value).filter(Value::is_string),
            (Texts, Value::Array(items)) => items.into_iter().map(|item| Text.read(item)).collect(),
            (Texts, value) => Texts.read(unquoted.filter(Value::is_array).unwrap_or_else(|| json!([value]))),
            (Number, value) => {
                let number = exact::number(&unquoted.unwrap_or(value))?;
                let rounded = number.parse::<serde_json::Number>().ok()?.to_string();
                rounded
                    .trim_end_matches(".0")
                    .parse::<u64>()
                    .ok()
                    .map(Value::from)
            }
            (Flag, value) => Some(unquoted.unwrap_or(value)).filter(Value::is_boolean),
            (Json, value) => Some(unquoted.filter(Value::is_object).unwrap_or(value)),
        }
    }
}

impl Tool {
    fn parameters(&self) -> impl Iterator<Item = (&'static str, bool, Kind, &'static str)> {
        let all = self.parameters.iter();
        all.map(|&(name, kind, about)| (name.trim_end_matches('!'), name.ends_with('!'), kind, about))
    }

    /// Describes the tool for `tools/list`.
    pub(super) fn definition(&self) -> Value {
        let required: Vec<&str> = self.parameters().filter(|it| it.1).map(|it| it.0).collect();
        let mut schema =
            json!({"type": "object", "properties": {}, "required": required, "additionalProperties": false});
        for (name, _, kind, about) in self.parameters() {
            schema["properties"][name] = kind.schema();
            schema["properties"][name]["description"] = about.into();
        }
        let annotations = json!({
            "readOnlyHint": self.effect == Effect::Reads,
            "destructiveHint": matches!(self.effect, Effect::Deletes | Effect::Executes),
            "openWorldHint": self.effect == Effect::Executes,
        });
        json!({"name": self.name, "description": self.description, "inputSchema": schema, "annotations": annotations})
    }

    /// Checks a call's arguments. An unknown argument is refused, because ignoring it could change what the call does.
    pub(super) fn check(&self, mut given: Map<String, Value>) -> Result<Arguments, Failure> {
        let wrong = |cause: String| {
            let names: Vec<&str> = self.parameters().map(|it| it.0).collect();
            let next = format!("call {} again; its arguments are {}", self.name, names.join(", "));
            Failure::new("E2280", &cause, &next)
        };
        let mut values = Map::new();
        given.retain(|_, value| !value.is_null());
        for (name, is_required, kind, _) in self.parameters() {
            match given.remove(name).map(|value| kind.read(value)) {
                Some(Some(value)) => drop(values.insert(name.to_owned(), value)),
                Some(None) => return Err(wrong(format!("{name} does not match {}", kind.schema()))),
                None if is_required => return Err(wrong(format!("the argument {name} is missing"))),
                None => {}
            }
        }
        match given.keys().next() {
            Some(name) => Err(wrong(format!("there is no argument {}", quoted(name)))),
            None => Ok(Arguments {
                tool: self.name,
                values,
            }),
        }
    }
}

/// The checked arguments of a tool call.
pub(super) struct Arguments {
    tool: &'static str,
    values: Map<String, Value>,
}

impl Arguments {
    /// A text argument. Default: empty.
    pub(super) fn text(&self, name: &str) -> String {
        self.values
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    }

    pub(super) fn texts(&self, name: &str) -> Vec<String> {
        let items = self
            .values
            .get(name)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        items.filter_map(Value::as_str).map(str::to_owned).collect()
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.values.get(name)?.as_u64()
    }

    /// A count from 1 to `max`. A missing count, or 0, is `default`.
    pub(super) fn count(&self, name: &str, default: u32, max: u32) -> u32 {
        let asked = self.number(name).filter(|asked| *asked > 0);
        asked.map_or(default, |asked| u32::try_from(asked).unwrap_or(max).min(max))
    }

    /// A number of seconds, in milliseconds. Default: 0.
    pub(super) fn millis(&self, name: &str) -> u64 {
        self.number(name).unwrap_or(0).saturating_mul(1_000)
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        self.values.get(name) == Some(&Value::Bool(true))
    }

    /// The argument `input` as JSON text. Default: `{}`.
    pub(super) fn input(&self) -> bytes::Bytes {
        self.values
            .get("input")
            .map_or_else(|| "{}".to_owned(), exact::write)
            .into()
    }

    /// A text that is the same for calls that start the same work.
    pub(super) fn canonical(&self) -> String {
        let mut values = self.values.clone();
        values.retain(|name, _| name != "wait_seconds" && name != "reason");
        let mut all = json!([self.tool, values]);
        all.sort_all_objects();
        exact::write(&all)
    }
}
