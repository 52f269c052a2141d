//! Converts embeddings to the encoding that the client asked for, and fills in missing indexes.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use crate::objects;

/// Converts embeddings to numbers or to base64 of little-endian 32-bit floats.
pub(crate) fn encode(answer: &mut Value, as_base64: bool) {
    for (index, item) in objects(answer.get_mut("data")).enumerate() {
        // Gemini leaves out the index 0.
        if item["index"].is_null() {
            item["index"] = index.into();
        }
        let vector = &mut item["embedding"];
        match vector {
            Value::Array(numbers) if as_base64 => {
                let bytes = numbers
                    .iter()
                    .flat_map(|number| (number.as_f64().unwrap_or(f64::NAN) as f32).to_le_bytes());
                *vector = BASE64_STANDARD.encode(bytes.collect::<Vec<_>>()).into();
            }
            Value::String(text) if !as_base64 => {
                if let Ok(bytes) = BASE64_STANDARD.decode(text) {
                    *vector = bytes
                        .as_chunks()
                        .0
                        .iter()
                        .map(|number| f32::from_le_bytes(*number))
                        .collect();
                }
            }
            _ => {}
        }
    }
}
