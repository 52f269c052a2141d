//! Generates `palyra_proto::redaction` from the options of `proto/viewer.proto`.
//!
//! Invariant: every response, and every message that contains a mark at any depth, implements `Redact`. A mark that
//! does not suit its field's type, or a message's rule that the server lacks, fails the build.

use std::collections::{BTreeMap, BTreeSet};

use protox::prost_reflect::{DescriptorPool, ExtensionDescriptor, FieldDescriptor, Kind, MessageDescriptor};

/// Reads the options of fields and messages.
struct Marks {
    hidden: ExtensionDescriptor,
    has_rule: ExtensionDescriptor,
    /// The full names of the messages that contain a mark at any depth.
    affected: BTreeSet<String>,
}

impl Marks {
    fn read(pool: &DescriptorPool) -> Result<Marks, String> {
        let mut marks = Marks {
            hidden: option(pool, "palyra.viewer.v1.hidden")?,
            has_rule: option(pool, "palyra.viewer.v1.has_rule")?,
            affected: BTreeSet::new(),
        };
        // Each pass finds the messages one level further out. This also ends for recursive messages.
        loop {
            let known = marks.affected.len();
            for message in pool.all_messages() {
                let mut is_affected = marks.has_rule(&message);
                for field in message.fields() {
                    is_affected |= marks.statement(&field)?.is_some();
                }
                if is_affected {
                    marks.affected.insert(message.full_name().to_owned());
                }
            }
            if marks.affected.len() == known {
                return Ok(marks);
            }
        }
    }

    fn has_rule(&self, message: &MessageDescriptor) -> bool {
        message.options().get_extension(&self.has_rule).as_bool() == Some(true)
    }

    /// Returns the name of the field's value of the enum `Hidden`.
    fn mark(&self, field: &FieldDescriptor) -> Option<String> {
        let number = field.options().get_extension(&self.hidden).as_enum_number()?;
        let value = self.hidden.kind().as_enum()?.get_value(number)?;
        (number != 0).then(|| value.name().to_owned())
    }

    /// Returns the statement that redacts `field`, which is a variable with a mutable reference to the field. Returns
    /// `None` if the field has nothing to hide.
    fn statement(&self, field: &FieldDescriptor) -> Result<Option<String>, String> {
        let statement = match self.mark(field).as_deref() {
            Some("HIDDEN_CLEARED") => "*field = Default::default();".to_owned(),
            Some("HIDDEN_ADDRESS_SELECTOR") => for_each_value(field, "R::address_selector(value);"),
            Some("HIDDEN_ADDRESS_FACT") => "R::address_fact(field);".to_owned(),
            Some("HIDDEN_NEVER") => return Ok(None),
            Some(other) => return Err(format!("{}: no code is generated for {other}", field.full_name())),
            None if self.leads_to_mark(field) => for_each_value(field, "value.redact::<R>();"),
            None => return Ok(None),
        };
        Ok(Some(statement))
    }

    fn leads_to_mark(&self, field: &FieldDescriptor) -> bool {
        // The type of a map is a message with the key and the value, so this also covers maps.
        matches!(field.kind(), Kind::Message(inner) if self.affected.contains(inner.full_name()))
    }

    fn implementation(&self, message: &MessageDescriptor) -> Result<String, String> {
        let mut body = String::new();
        if self.has_rule(message) {
            body += &format!("R::{}(self);\n", snake_case(message.name()));
        }
        for field in message.fields() {
            if let Some(statement) = self.statement(&field)? {
                body += &with_field(&field, &statement);
            }
        }
        let has_marks = !body.is_empty();
        Ok(format!(
            "impl Redact for crate::{} {{\nconst HAS_MARKS: bool = {has_marks};\n\
             fn redact<R: Rules>(&mut self) {{\n{body}}}\n}}\n",
            rust_type(message)
        ))
    }
}

/// Returns the Rust code, or an error that names the invalid mark.
pub(crate) fn generate(pool: &DescriptorPool) -> Result<String, String> {
    let marks = Marks::read(pool)?;
    let mut responses = BTreeMap::new();
    for service in pool.services() {
        for rpc in service.methods() {
            responses.insert(rpc.output().full_name().to_owned(), rust_type(&rpc.output()));
        }
    }
    let mut code = String::new();
    let mut rules = String::new();
    for message in pool.all_messages().filter(|message| !message.is_map_entry()) {
        let name = message.full_name();
        if marks.affected.contains(name) || responses.contains_key(name) {
            code += &marks.implementation(&message)?;
        }
        if marks.has_rule(&message) {
            let function = snake_case(message.name());
            rules += &format!("{function} crate::{};\n", rust_type(&message));
        }
    }
    code += &format!("rules! {{\n{rules}}}\n");
    let list = String::from_iter(
        responses
            .iter()
            .map(|(name, path)| format!("{name:?} $crate::{path};\n")),
    );
    code += &format!(
        "#[macro_export]\nmacro_rules! with_responses {{ ($callback:ident) => {{ $callback! {{\n{list}}} }}; }}\n"
    );
    Ok(code)
}

fn option(pool: &DescriptorPool, name: &str) -> Result<ExtensionDescriptor, String> {
    pool.get_extension_by_name(name)
        .ok_or(format!("proto/viewer.proto does not declare {name}"))
}

/// Whether prost stores the field as a variant of an enum. An `optional` field has a oneof only in the descriptors.
fn is_in_oneof(field: &FieldDescriptor) -> bool {
    field.containing_oneof().is_some() && !field.field_descriptor_proto().proto3_optional()
}

/// Returns code that runs `statement` with a mutable reference to the field in the variable `field`.
fn with_field(field: &FieldDescriptor, statement: &str) -> String {
    let Some(oneof) = field.containing_oneof().filter(|_| is_in_oneof(field)) else {
        return format!("{{ let field = &mut self.r#{}; {statement} }}\n", field.name());
    };
    let module = rust_module(field.parent_message());
    let variant = format!("{}::{}", camel_case(oneof.name()), camel_case(field.name()));
    let name = oneof.name();
    format!("if let Some(crate::{module}::{variant}(field)) = &mut self.r#{name} {{ {statement} }}\n")
}

/// Returns code that runs `statement` for each value in the variable `field`, with the value in the variable `value`.
fn for_each_value(field: &FieldDescriptor, statement: &str) -> String {
    if field.is_map() {
        format!("for value in field.values_mut() {{ {statement} }}")
    } else if field.is_list() {
        format!("for value in field {{ {statement} }}")
    } else if field.supports_presence() && !is_in_oneof(field) {
        format!("if let Some(value) = field {{ {statement} }}")
    } else {
        format!("let value = field; {statement}")
    }
}

/// Returns the path of the module that contains a message's type, relative to the crate's root.
fn outer_module(message: &MessageDescriptor) -> String {
    match message.parent_message() {
        Some(parent) => rust_module(&parent),
        None => message
            .package_name()
            .trim_start_matches("palyra.")
            .replace('.', "::"),
    }
}

fn rust_type(message: &MessageDescriptor) -> String {
    format!("{}::{}", outer_module(message), message.name())
}

/// Returns the path of the module with a message's oneofs and nested messages.
fn rust_module(message: &MessageDescriptor) -> String {
    format!("{}::r#{}", outer_module(message), snake_case(message.name()))
}

fn snake_case(name: &str) -> String {
    let mut converted = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !converted.is_empty() {
            converted.push('_');
        }
        converted.push(letter.to_ascii_lowercase());
    }
    converted
}

fn camel_case(name: &str) -> String {
    let mut converted = String::new();
    for word in name.split('_') {
        let mut letters = word.chars();
        converted.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        converted.extend(letters);
    }
    converted
}
