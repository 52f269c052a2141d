//! Stores the input schemas that nodes report, and reads those of capabilities and tools.
//!
//! Invariants: only a compact JSON object reaches the log, and only if it changes the node's schemas; no problem with a
//! schema fails a registration.

use std::collections::BTreeMap;

use bytes::Bytes;
use palyra_proto::node::v1 as wire;
use palyra_state::schemas::{self, ReportSchemas};
use palyra_state::{Id, Read, limits};
use serde_json::Value;

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::json;
use crate::control::Control;
use crate::domains::nodes::registration::node_id;

/// Rewrites a schema without white space and with its keys in the same order, so that equal schemas have equal text.
/// The error is the reason why the text cannot be stored.
pub(crate) fn compact(text: &str) -> Result<String, String> {
    let text = text.trim_start_matches('\u{feff}');
    let schema: Value = serde_json::from_str(text).map_err(|error| format!("is not JSON: {error}"))?;
    if !schema.is_object() {
        return Err("is not a JSON object".to_owned());
    }
    let (text, most) = (schema.to_string(), limits::SCHEMA_MAX);
    if text.len() > most {
        return Err(format!("has {} bytes; the limit is {most}", text.len()));
    }
    let too_deep = |_| format!("is nested more than {} levels deep", limits::JSON_DEPTH);
    json::check("input_schema", text.as_bytes()).map_err(too_deep)?;
    Ok(text)
}

/// The schema of a node's capability, or with [`schemas::WORKER_POLICY`] of a tool. Empty if it has none.
pub(crate) fn input_schema(view: &dyn Read, owner: Id, name: &str) -> String {
    schemas::text(view, &schemas::set(view, owner), name)
}

/// Adds the schemas to a node's description.
pub(super) fn add_schemas(view: &dyn Read, id: Id, info: &mut wire::NodeInfo) {
    let set = schemas::set(view, id);
    for capability in &mut info.capabilities {
        capability.input_schema = schemas::text(view, &set, &capability.name);
    }
    info.omitted_schemas = set.omitted();
}

impl Control {
    /// The digest of a node's stored schemas, from which its agent sees whether it must report them.
    #[must_use]
    pub fn schemas_digest(&self, device_id: &str) -> Bytes {
        let read = |id| self.replica().look(|state| schemas::set(state, id));
        let stored = Id::parse(device_id).map(read).unwrap_or_default();
        Bytes::copy_from_slice(&schemas::digest(&stored.addresses).to_bytes())
    }

    /// Replaces a node's schemas, and returns the capabilities whose schemas are invalid or do not fit. The caller must
    /// already be admitted as that node. Fails below feature level 5.
    pub async fn report_schemas(
        &self,
        caller: &Caller,
        mut texts: BTreeMap<String, String>,
    ) -> Result<Vec<String>, Error> {
        let device_id = node_id(caller)?;
        let mut share = limits::SCHEMAS_SHARE;
        for text in texts.values_mut() {
            // Apply would omit these too, but they must not make the log entry large.
            let fitting = compact(text).ok().filter(|text| text.len() <= share);
            *text = fitting.unwrap_or_default();
            share -= text.len();
        }
        let mut report = ReportSchemas {
            device_id,
            schemas: texts,
        };
        let (view, _) = self.read(None).await?;
        let after = report.outcome(&view)?;
        if after == schemas::set(&view, device_id) {
            return Ok(after.omitted());
        }
        drop(view);
        report
            .schemas
            .retain(|name, _| after.addresses.contains_key(name));
        self.write(self.fresh_id(), caller.actor(), report).await?;
        Ok(self
            .replica()
            .look(|state| schemas::set(state, device_id).omitted()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_is_compacted_in_its_own_key_order_or_refused_with_the_cause() {
        assert_eq!(
            compact("\u{feff}{ \"z\": 1,\r\n \"a\": [ ] }").unwrap(),
            r#"{"z":1,"a":[]}"#
        );
        let long = format!(r#"{{"a":"{}"}}"#, "x".repeat(limits::SCHEMA_MAX));
        let deep = format!(r#"{{"a":{}{}}}"#, "[".repeat(70), "]".repeat(70));
        for (text, cause) in [
            ("{", "not JSON"),
            ("[]", "object"),
            (&long, "limit"),
            (&deep, "nested"),
        ] {
            assert!(compact(text).unwrap_err().contains(cause), "{cause}");
        }
    }
}
