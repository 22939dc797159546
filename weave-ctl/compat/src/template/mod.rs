//! Templates of `weave report -f`: Go's `text/template` over the JSON of the report (control.md
//! 3.3).
//!
//! Nothing limits the time and memory that a template can consume. The command therefore renders
//! templates in its own process, and the daemon only renders them for callers that are privileged
//! enough to stop it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use gotmpl::{MissingKey, Template, TemplateError, Value};
use serde_json::value::RawValue;

/// Reason why a template cannot be rendered.
#[derive(Debug, thiserror::Error)]
pub enum RenderError {
    /// The template is invalid. As in Weave Net, the text names the line but not the column.
    #[error("template: format:{line}: {message}")]
    Syntax { line: usize, message: String },
    /// The template doesn't fit the report.
    #[error(transparent)]
    Execution(TemplateError),
}

impl From<TemplateError> for RenderError {
    fn from(error: TemplateError) -> Self {
        match error {
            TemplateError::Parse { line, message, .. }
            | TemplateError::Lex { line, message, .. } => Self::Syntax { line, message },
            other => Self::Execution(other),
        }
    }
}

/// Keys of the report that are pointers in Weave Net, so that `null` means nil. Under any other
/// key, `null` represents an empty map or list.
const POINTERS: [&str; 2] = ["Paxos", "sleeve"];
/// Keys of the report whose `null` is an empty map.
const MAPS: [&str; 2] = ["Attrs", "OverlayDiagnostics"];

/// Renders a template with a report, given as JSON, as `.`.
///
/// # Errors
/// If the template is invalid, or cannot be executed on this report.
pub fn render(format: &str, report: &str) -> Result<String, RenderError> {
    let mut sources = JsonSources::default();
    let data = sources
        .read("", report)
        .map_err(|error| TemplateError::Exec(error.to_string()))?;

    let template = Template::new("format").func("json", move |arguments| sources.json(arguments));
    let template = template.missing_key(MissingKey::Error).parse(format)?;

    match template.execute_to_string(&data) {
        // Go fails on a missing struct field, but not on a missing map key such as
        // `.Attrs.encrypted`. Fields begin with a capital, so retry leniently if the missing key is
        // in lower case.
        Err(TemplateError::MissingKey { key }) if key.starts_with(char::is_lowercase) => {
            Ok(template
                .missing_key(MissingKey::Invalid)
                .execute_to_string(&data)?)
        }
        rendered => Ok(rendered?),
    }
}

/// The original JSON text of each list and object in the report, keyed by the value's address in
/// memory. The template function `json` needs it, because converted values lose their key order and
/// any `null`.
#[derive(Default)]
struct JsonSources(HashMap<usize, String>);

impl JsonSources {
    /// Converts JSON to a template value, and records its text. `key` is the key under which it
    /// appears.
    fn read(&mut self, key: &str, json: &str) -> serde_json::Result<Value> {
        let value = match json.as_bytes().first() {
            Some(b'n') if POINTERS.contains(&key) => Value::Nil,
            Some(b'n') if MAPS.contains(&key) => Value::Map(Arc::new(BTreeMap::new())),
            Some(b'n' | b'[') => {
                let items: Option<Vec<&RawValue>> = serde_json::from_str(json)?;
                let items = items.iter().flatten().map(|item| self.read("", item.get()));
                Value::List(items.collect::<Result<Vec<_>, _>>()?.into())
            }
            Some(b'{') => {
                let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json)?;
                let fields = fields
                    .iter()
                    .map(|(key, field)| Ok((key.as_str().into(), self.read(key, field.get())?)));
                Value::Map(Arc::new(fields.collect::<serde_json::Result<_>>()?))
            }
            Some(b'"') => Value::String(serde_json::from_str::<String>(json)?.into()),
            Some(b't' | b'f') => Value::Bool(json == "true"),
            _ => match (json.parse(), json.parse()) {
                (Ok(number), _) => Value::Int(number),
                (_, Ok(number)) => Value::Uint(number),
                _ => Value::Float(serde_json::from_str(json)?),
            },
        };

        self.0
            .extend(address(&value).map(|address| (address, json.to_owned())));
        Ok(value)
    }

    /// Implements the function `json`: one value as compact JSON.
    fn json(&self, arguments: &[Value]) -> Result<Value, TemplateError> {
        let [value] = arguments else {
            return Err(TemplateError::Exec("json takes one argument".to_owned()));
        };
        Ok(Value::String(
            weave_api_types::escape_html(&self.compact(value)).into(),
        ))
    }

    fn compact(&self, value: &Value) -> String {
        match (
            value,
            address(value).and_then(|address| self.0.get(&address)),
        ) {
            // Compact the original text. It is pretty-printed, with one key or item on each line.
            (_, Some(source)) => source
                .lines()
                .map(|line| without_space(line.trim()))
                .collect(),
            (Value::List(slice), None) => {
                let items: Vec<String> = slice.iter().map(|item| self.compact(item)).collect();
                format!("[{}]", items.join(","))
            }
            (Value::String(text), _) => serde_json::Value::from(&**text).to_string(),
            (Value::Nil, _) => "null".to_owned(),
            (other, _) => other.to_string(),
        }
    }
}

/// Removes the space after the colon in a line of the form `"key": value`.
fn without_space(line: &str) -> String {
    let mut values = serde_json::Deserializer::from_str(line).into_iter::<String>();
    values.next();
    let (key, rest) = line.split_at(values.byte_offset());
    rest.strip_prefix(": ")
        .map_or_else(|| line.to_owned(), |value| format!("{key}:{value}"))
}

/// Returns the address of a list or object.
fn address(value: &Value) -> Option<usize> {
    match value {
        Value::List(items) => Some(Arc::as_ptr(items).addr()),
        Value::Map(fields) => Some(Arc::as_ptr(fields).addr()),
        _ => None,
    }
}
