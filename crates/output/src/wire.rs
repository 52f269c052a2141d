//! Prints protobuf messages directly, so that a new command needs only a list of columns and no struct of its own.
//!
//! Tables use the columns. JSON, YAML and TOML use the protobuf descriptors, and have the same fields as the HTTP API.
//! The descriptors are decoded on first use, so they do not slow down other output.

use palyra_client::wall_ms;
use prost::Message;
use serde::ser::Error as _;
use serde::{Serialize, Serializer};

use super::table::{self, Field, cells, columns};
use super::{Format, List, Out, Source, json_line, name_line};
use crate::failure::Result;

/// A protobuf message that serialises as in the HTTP API, without its `read` or `write` metadata.
struct Wire<'a, M>(&'a M);

impl<M: Message> Serialize for Wire<'_, M> {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        let (message, formats) = palyra_json::reflect(self.0).map_err(S::Error::custom)?;
        let is_write = message.has_field_by_name("write");
        let without = if is_write { "write" } else { "read" };
        let json = palyra_json::MessageJson {
            message: &message,
            forms: formats,
            without,
            shows: |_| true,
        };
        json.serialize(to)
    }
}

/// Serialises a message that is a field of a view, as the HTTP API does.
pub fn nested<S: Serializer>(message: &Option<impl Message>, to: S) -> std::result::Result<S::Ok, S::Error> {
    message.as_ref().map(Wire).serialize(to)
}

impl Out {
    /// Prints a page of protobuf messages in any format. `-o name` prints the first column.
    pub fn messages<M: Message>(self, items: &[M], fields: &[Field<M>], source: Source) -> Result {
        self.write(&self.render_messages(items, fields, source)?)?;
        if self.format.is_table() {
            self.age_note(source);
        }
        Ok(())
    }

    /// Prints one page of a long table. Pass an empty `widths` at first to print the header, and reuse it to keep the
    /// columns aligned.
    pub fn table_page<M>(self, items: &[M], fields: &[Field<M>], widths: &mut Vec<usize>) -> Result {
        let (now_ms, titles) = (wall_ms(), widths.is_empty());
        let rows = Vec::from_iter(items.iter().map(|item| cells(fields, item, now_ms)));
        self.write(&table::draw_on(
            &columns(fields),
            &rows,
            self.style,
            titles,
            widths,
        ))
    }

    /// Prints one protobuf message in any format. The table formats show `facts`, one `name: value` per line.
    pub fn message(self, item: &impl Message, source: Source, facts: &[(&str, String)]) -> Result {
        self.one(&Wire(item), source, facts)
    }

    fn render_messages<M: Message>(self, items: &[M], fields: &[Field<M>], source: Source) -> Result<String> {
        let now_ms = wall_ms();
        let rows = items.iter().map(|item| cells(fields, item, now_ms));
        let items = &Vec::from_iter(items.iter().map(Wire));
        match self.format {
            Format::Table | Format::Wide => Ok(table::draw(
                &columns(fields),
                &Vec::from_iter(rows),
                self.style,
                true,
            )),
            Format::Name => Ok(rows.map(|row| name_line(&row[0])).collect()),
            Format::Jsonl => items.iter().map(json_line).collect(),
            Format::Json | Format::Yaml | Format::Toml | Format::Csv | Format::Ansible => {
                self.render(&List { items, source })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use palyra_proto::dispatch::v1::DispatchInfo;
    use palyra_proto::limit::v1::PoolInfo;
    use palyra_proto::worker::v1::ReapResponse;

    use super::*;
    use crate::tests::out;

    #[test]
    fn protobuf_messages_can_be_printed_in_every_output_format() {
        let pool = PoolInfo {
            name: "jobs".to_owned(),
            bound: 9,
            held: Some(0),
            ..PoolInfo::default()
        };
        let fields: &[Field<PoolInfo>] = &[
            table::column("POOL").cell(|pool, _| pool.name.clone()),
            table::wide("BOUND").cell(|pool, _| pool.bound.to_string()),
        ];
        let json = r#"{"name":"jobs","scope":"","used":0,"bound":9,"held":0,"share":null}"#;
        let yaml = "items:\n- name: jobs\n  scope: ''\n  used: 0\n  bound: 9\n  held: 0\n  share: null\n";
        let toml = "[[items]]\nbound = 9\nheld = 0\nname = \"jobs\"\nscope = \"\"\nused = 0\n";
        let render = |format| {
            out(format)
                .render_messages(std::slice::from_ref(&pool), fields, Source::default())
                .unwrap()
        };
        assert_eq!(render(Format::Table), "POOL\njobs\n");
        assert_eq!(render(Format::Wide), "POOL  BOUND\njobs  9\n");
        assert_eq!(render(Format::Name), "jobs\n");
        assert_eq!(render(Format::Jsonl), format!("{json}\n"));
        assert_eq!(
            render(Format::Json).replace([' ', '\n'], ""),
            format!("{{\"items\":[{json}]}}")
        );
        assert_eq!(render(Format::Yaml), yaml);
        assert_eq!(render(Format::Toml), toml);
    }

    #[test]
    fn response_metadata_is_omitted_from_the_json_of_a_message() {
        let response = ReapResponse {
            write: Some(Default::default()),
            ..ReapResponse::default()
        };
        let json = json_line(&Wire(&response)).unwrap();
        assert_eq!(json, "{\"leases\":0,\"workers\":0}\n");
    }

    #[test]
    fn json_payload_is_converted_to_yaml_in_yaml_output() {
        let job = DispatchInfo {
            payload: r#"{"a":1.10}"#.into(),
            ..DispatchInfo::default()
        };
        let yaml = out(Format::Yaml).render(&Wire(&job)).unwrap();
        assert!(yaml.contains("payload:\n  a: 1.10\n"), "{yaml}");
    }
}
