//! Generates the constants and macros of `palyra_proto::calls` from `calls.txt` and the protobuf descriptors.

use std::collections::BTreeSet;

use protox::prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

/// The generated Rust code, split by the place where each part is used.
#[derive(Default)]
struct Output {
    constants: String,
    routes: String,
    methods: String,
    methods_without_request: String,
    mutations: BTreeSet<String>,
    endings: String,
}

/// The options of one row of `calls.txt`. That file explains each option.
#[derive(Default)]
struct Options<'a> {
    local: bool,
    manual: bool,
    client: Option<&'a str>,
    no_request: bool,
    overwrite_read: bool,
    wait_seconds: u64,
    teams: Option<&'a str>,
    ends_access: bool,
}

/// Returns the Rust code for `table`, or an error that names the invalid line.
pub(crate) fn generate(table: &str, pool: &DescriptorPool) -> Result<String, String> {
    let mut output = Output::default();
    let mut service = None;
    for (index, line) in table.lines().enumerate() {
        let invalid = |cause: &str| format!("crates/proto/calls.txt:{}: {cause}", index + 1);
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [] => {}
            [first, ..] if first.starts_with('#') => {}
            [name] => service = Some(pool.get_service_by_name(name).ok_or(invalid("unknown service"))?),
            [name, right, effect, handler, options @ ..] => {
                let mut rpcs = service.iter().flat_map(|service| service.methods());
                let rpc = rpcs.find(|rpc| rpc.name() == *name);
                let rpc = rpc.ok_or(invalid("the service has no such RPC"))?;
                let options = parse_options(options).ok_or(invalid("invalid option"))?;
                let is_valid = match effect.split_once(':') {
                    Some((verb, _)) => ["starts", "continues", "edits", "reveals", "revokes"].contains(&verb),
                    None if *effect == "reads" => rpc.input().get_field_by_name("request_id").is_none(),
                    None => ["changes", "stops"].contains(effect),
                };
                is_valid.then_some(()).ok_or(invalid("invalid effect"))?;
                output.add(&rpc, (right, effect), handler, &options);
            }
            _ => return Err(invalid("expected an RPC, a right, an effect and a handler")),
        }
    }
    let client = format!(
        "with_request {{ {} }} without_request {{ {} }} mutations {{ {} }}",
        output.methods,
        output.methods_without_request,
        String::from_iter(output.mutations)
    );
    Ok(output.constants
        + &format!("endings! {{ {} }}\n", output.endings)
        + &list_macro("with_routes", &output.routes)
        + &list_macro("with_client_methods", &client))
}

fn parse_options<'a>(words: &[&'a str]) -> Option<Options<'a>> {
    let mut options = Options::default();
    for word in words {
        match word.split_once('=').unwrap_or((word, "")) {
            ("local", "") => options.local = true,
            ("teams", "view") => options.teams = Some("View"),
            ("teams", "own") => options.teams = Some("Own"),
            ("ends-access", "") => options.ends_access = true,
            ("manual", "") => options.manual = true,
            ("client", name) => options.client = Some(name),
            ("no-request", "") => options.no_request = true,
            ("overwrite-read", "") => options.overwrite_read = true,
            ("wait", time) => options.wait_seconds = time.strip_suffix('s')?.parse().ok()?,
            _ => return None,
        }
    }
    Some(options)
}

impl Output {
    fn add(
        &mut self,
        rpc: &MethodDescriptor,
        (right, effect): (&str, &str),
        handler: &str,
        options: &Options,
    ) {
        let path = format!("/{}/{}", rpc.parent_service().full_name(), rpc.name());
        let kind = match (rpc.is_client_streaming(), rpc.is_server_streaming()) {
            (true, _) => "duplex",
            (false, true) => "stream",
            (false, false) if options.local => "local",
            (false, false) => "unary",
        };
        let teams = options.teams.unwrap_or("Closed");
        let permission = permission(right);
        let (request, response) = (rust_type(&rpc.input()), rust_type(&rpc.output()));
        self.routes += &format!(
            "{path:?} ({permission}) {teams} {effect:?} {kind} {handler} ($crate::{request}) -> $crate::{response};\n"
        );
        if rpc.is_server_streaming() {
            return;
        }

        let has = |field| rpc.input().get_field_by_name(field).is_some();
        let accessor = |field| match has(field) {
            true => format!("Some(|request| &mut request.{field})"),
            false => "None".to_owned(),
        };
        let constant = handler.to_uppercase();
        self.constants += &format!(
            "pub const {constant}: Call<crate::{request}, crate::{response}> = Call {{ path: {path:?}, request_id: {}, \
             read: {}, overwrite_read: {}, wait: Duration::from_secs({}), response: PhantomData }};\n",
            accessor("request_id"),
            accessor("read"),
            options.overwrite_read,
            options.wait_seconds,
        );
        if options.ends_access {
            self.endings += &format!("{path:?} crate::{response};\n");
        }
        if has("request_id") {
            self.mutations.insert(format!("$crate::{request};\n"));
        }
        if options.manual {
            return;
        }

        let doc = comment(rpc).unwrap_or_else(|| format!("Calls `{path}`."));
        let name = options.client.unwrap_or(handler);
        let method = format!("{doc:?} {name} {constant} ($crate::{request}) -> $crate::{response};\n");
        if options.no_request {
            self.methods_without_request += &method;
        } else {
            self.methods += &method;
        }
    }
}

/// Returns the Rust expression for a row's right. It names the constants of `palyra_types::rights`, so an unknown right
/// does not compile.
fn permission(text: &str) -> String {
    if let Some((first, further)) = text.split_once('+') {
        return format!("{}.and({})", permission(first), permission(further));
    }
    if let Some((first, rest)) = text.split_once('|') {
        return format!("{}.or({})", permission(first), permission(rest));
    }
    match text.split_once('=') {
        Some((right, area)) => format!("{}.on(areas::{})", permission(right), area.to_uppercase()),
        None => format!("permissions::{}", text.to_uppercase()),
    }
}

/// Returns the path of a message's type, relative to the crate's root.
fn rust_type(message: &MessageDescriptor) -> String {
    let name = message.full_name();
    name.trim_start_matches("palyra.").replace('.', "::")
}

/// Returns the comment above an RPC.
fn comment(rpc: &MethodDescriptor) -> Option<String> {
    let file = rpc.parent_file();
    let locations = &file.file_descriptor_proto().source_code_info.as_ref()?.location;
    let location = locations.iter().find(|location| location.path == rpc.path())?;
    location.leading_comments.clone()
}

/// Generates the source of an exported macro `name`, which calls a macro given by the caller with `list` as input.
fn list_macro(name: &str, list: &str) -> String {
    format!(
        "#[macro_export]\nmacro_rules! {name} {{ ($callback:ident) => {{ $callback! {{\n{list}}} }}; }}\n"
    )
}
