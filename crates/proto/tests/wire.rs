//! Checks wire compatibility: field numbers and types, enum values, and the messages of each call must never change.
//!
//! `wire.txt` lists them all and may only grow. `UPDATE_EXPECT=1` adds lines for new items but never removes one,
//! because nodes, clients and replicas of older releases depend on them.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use prost::Message;
use prost_types::field_descriptor_proto::Label;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, ServiceDescriptorProto,
};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/wire.txt");

#[test]
fn protobuf_schema_never_loses_or_changes_existing_fields() {
    let text = std::fs::read_to_string(FILE).unwrap();
    let listed: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    let today = today();
    let gone: Vec<&String> = listed.difference(&today).collect();
    assert!(
        gone.is_empty(),
        "an older release counts on what is gone: {gone:#?}"
    );
    let new: Vec<&String> = today.difference(&listed).collect();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let lines: String = today.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(FILE, lines).unwrap();
        return;
    }
    assert!(new.is_empty(), "not listed; UPDATE_EXPECT=1 adds it: {new:#?}");
}

/// Returns one line for each field, enum value and call in the current schema.
fn today() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in FileDescriptorSet::decode(palyra_proto::DESCRIPTORS).unwrap().file {
        let package = file.package();
        if !package.starts_with("palyra.") {
            continue;
        }
        file.message_type
            .iter()
            .for_each(|it| message(&mut lines, package, it));
        file.enum_type
            .iter()
            .for_each(|it| values(&mut lines, package, it));
        file.service.iter().for_each(|it| calls(&mut lines, package, it));
    }
    lines
}

fn message(lines: &mut BTreeSet<String>, within: &str, message: &DescriptorProto) {
    let name = format!("{within}.{}", message.name());
    for field in &message.field {
        lines.insert(format!(
            "{name}.{} = {} {}",
            field.name(),
            field.number(),
            type_of(field)
        ));
    }
    message
        .nested_type
        .iter()
        .for_each(|it| self::message(lines, &name, it));
    message.enum_type.iter().for_each(|it| values(lines, &name, it));
}

fn type_of(field: &FieldDescriptorProto) -> String {
    let repeated = if field.label() == Label::Repeated {
        "repeated "
    } else {
        ""
    };
    let named = field.type_name().trim_start_matches('.');
    let plain = field
        .r#type()
        .as_str_name()
        .trim_start_matches("TYPE_")
        .to_lowercase();
    format!("{repeated}{}", if named.is_empty() { &plain } else { named })
}

fn values(lines: &mut BTreeSet<String>, within: &str, listed: &EnumDescriptorProto) {
    for value in &listed.value {
        lines.insert(format!(
            "{within}.{}.{} = {}",
            listed.name(),
            value.name(),
            value.number()
        ));
    }
}

fn calls(lines: &mut BTreeSet<String>, within: &str, service: &ServiceDescriptorProto) {
    for call in &service.method {
        let stream = |is: bool| if is { "stream " } else { "" };
        lines.insert(format!(
            "{within}.{}/{} {}{} -> {}{}",
            service.name(),
            call.name(),
            stream(call.client_streaming()),
            call.input_type().trim_start_matches('.'),
            stream(call.server_streaming()),
            call.output_type().trim_start_matches('.'),
        ));
    }
}
