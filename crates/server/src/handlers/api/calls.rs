//! Builds the list of HTTP routes ([`Call`]) from the `google.api.http` options in the `.proto` files.
//!
//! Each call has exactly one route, and no two calls share a route.

use http::Method;
use http::uri::PathAndQuery;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor, MethodDescriptor};

/// A gRPC method and its HTTP route.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) method: Method,
    /// The path template, with field names in braces.
    pub(super) path: String,
    pub(super) body: BodyKind,
    /// If set, the response body is the raw bytes of this field.
    pub(super) answers_with: Option<FieldDescriptor>,
    pub(super) input: MessageDescriptor,
    pub(super) output: MessageDescriptor,
    /// The gRPC path of the method.
    pub(super) rpc: PathAndQuery,
    /// Whether the response is a stream.
    pub(super) streams: bool,
    pub(super) descriptor: MethodDescriptor,
}

impl Call {
    /// Returns the names of the fields in the path template.
    pub(super) fn in_path(&self) -> impl Iterator<Item = &str> {
        self.path.split(['{', '}']).skip(1).step_by(2)
    }

    /// Returns the media type of a response that is raw bytes. Only a field named `png` holds a checked image.
    pub(super) fn media_type(&self) -> &'static str {
        match self.answers_with.as_ref().map(FieldDescriptor::name) {
            Some("png") => "image/png",
            _ => "application/octet-stream",
        }
    }

    /// Returns the request field that holds a stream's resume cursor.
    pub(super) fn cursor(&self) -> Option<FieldDescriptor> {
        self.input.get_field_by_name("after").filter(|_| self.streams)
    }
}

/// The kind of request body that a call accepts.
#[derive(Clone, Debug)]
pub(super) enum BodyKind {
    Nothing,
    /// A JSON object with the request's fields.
    Object,
    /// The bytes of this field.
    Bytes(FieldDescriptor),
}

/// Returns all calls that have an HTTP route, in the order of the `.proto` files.
pub(super) fn all(pool: &DescriptorPool) -> anyhow::Result<Vec<Call>> {
    let option = pool
        .get_extension_by_name("google.api.http")
        .ok_or_else(|| anyhow::anyhow!("the descriptors lack the option google.api.http"))?;
    let mut calls = Vec::new();
    for service in pool.services() {
        for method in service.methods() {
            let options = method.options();
            if options.has_extension(&option)
                && let Some(rule) = options.get_extension(&option).as_message()
            {
                calls.push(call(method.clone(), rule)?);
            }
        }
    }
    Ok(calls)
}

fn call(descriptor: MethodDescriptor, rule: &DynamicMessage) -> anyhow::Result<Call> {
    let text = |name: &str| {
        let value = rule.get_field_by_name(name)?;
        value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    };
    let verbs = [
        ("get", Method::GET),
        ("put", Method::PUT),
        ("post", Method::POST),
        ("delete", Method::DELETE),
        ("patch", Method::PATCH),
    ];
    let name = descriptor.full_name().to_owned();
    let (path, method) = verbs
        .into_iter()
        .find_map(|(verb, method)| Some((text(verb)?, method)))
        .ok_or_else(|| anyhow::anyhow!("{name} has no path"))?;
    let (input, output) = (descriptor.input(), descriptor.output());
    let field = |of: &MessageDescriptor, field: &str| {
        let found = of.get_field_by_name(field);
        found.ok_or_else(|| anyhow::anyhow!("{name}: {} has no field {field}", of.full_name()))
    };
    let body = match text("body").as_deref() {
        None => BodyKind::Nothing,
        Some("*") => BodyKind::Object,
        Some(named) => BodyKind::Bytes(field(&input, named)?),
    };
    let answers_with = text("response_body")
        .map(|named| field(&output, &named))
        .transpose()?;
    let service = descriptor.parent_service().full_name().to_owned();
    Ok(Call {
        method,
        path,
        body,
        answers_with,
        input,
        output,
        rpc: format!("/{service}/{}", descriptor.name()).parse()?,
        streams: descriptor.is_server_streaming(),
        descriptor,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The calls that have no HTTP route, each with the reason.
    const WITHOUT: &[(&str, &str)] = &[
        (
            "palyra.access.v1.AccessService.RenewCertificate",
            "a certificate's own business",
        ),
        (
            "palyra.access.v1.AccessService.ConfirmCertificate",
            "a certificate's own business",
        ),
        (
            "palyra.ca.v1.CaService.Trust",
            "says what a credential's file holds",
        ),
        ("palyra.node.v1.FleetService.GetNodes", "a stream both ways"),
        ("palyra.mcp.v1.McpService.CallMcp", "has the path /mcp"),
        (
            "palyra.model.v1.ModelService.CallModel",
            "has the paths of the OpenAI API",
        ),
    ];
    /// Services used by nodes, unauthenticated clients and replicas, not by operators.
    const OF_MACHINES: &[&str] = &[
        "palyra.egress.v1.ProxyService",
        "palyra.node.v1.NodeService",
        "palyra.pairing.v1.EnrolService",
        "palyra.cluster.v1.JoinService",
        "palyra.access.v1.LoginService",
        "palyra.pipeline.v1.PipelineService",
        "palyra.peer.v1.Peer",
    ];

    #[test]
    fn every_operator_call_has_its_own_http_route() {
        let pool = DescriptorPool::decode(palyra_proto::SCHEMA).unwrap();
        let calls = all(&pool).unwrap();
        let found: BTreeSet<&str> = calls.iter().map(|call| call.descriptor.full_name()).collect();
        for service in pool.services() {
            if OF_MACHINES.contains(&service.full_name()) {
                continue;
            }
            for method in service.methods() {
                let name = method.full_name();
                let left_out = WITHOUT.iter().any(|(without, _)| *without == name);
                assert!(found.contains(name) != left_out, "{name}");
            }
        }
        let places: BTreeSet<String> = calls
            .iter()
            .map(|call| {
                // Paths that differ only in a placeholder's name, such as `{id}` and `{name}`, conflict.
                let shape = call
                    .path
                    .split('/')
                    .map(|part| if part.starts_with('{') { "{}" } else { part });
                format!("{} {}", call.method, shape.collect::<Vec<_>>().join("/"))
            })
            .collect();
        assert_eq!(places.len(), calls.len(), "two calls share a path");
        for call in &calls {
            for field in call.in_path() {
                assert!(
                    call.input.get_field_by_name(field).is_some(),
                    "{}: {field}",
                    call.path
                );
            }
        }
    }
}
