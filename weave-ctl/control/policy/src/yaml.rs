//! Reads the policy documents of a YAML or JSON file. Any error rejects the whole file and names
//! its line.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::Spanned;

use crate::PolicyError;
use crate::document::Document;
use crate::field::{Field, InvalidField};

/// Maximum size of a file, in bytes.
pub const MAX_FILE: usize = 8 << 20;

/// A document as its author has written it.
#[derive(Debug)]
pub struct WrittenDocument {
    pub document: Document,
    /// Whether it has `metadata.namespace`.
    pub names_namespace: bool,
}

/// Reads all documents of a file, including the items of a `List`.
///
/// # Errors
/// The first mistake, as `FILE:LINE: FIELD: REASON`.
pub fn parse(file: &str, text: &str) -> Result<Vec<Document>, PolicyError> {
    let all = parse_as_written(file, text)?.into_iter();

    Ok(all.map(|written| written.document).collect())
}

/// Like [`parse`], but tells what was left out.
///
/// # Errors
/// As there.
pub fn parse_as_written(file: &str, text: &str) -> Result<Vec<WrittenDocument>, PolicyError> {
    if text.len() > MAX_FILE {
        return Err(PolicyError::TooLarge(file.to_owned(), MAX_FILE));
    }

    let options = serde_saphyr::options! {
        // Otherwise a namespace `y` or a label `on` would be a boolean.
        strict_booleans: true,
        with_snippet: false,
        budget: serde_saphyr::budget! { max_documents: 20_000, max_nodes: 1_000_000, max_events: 2_000_000, enforce_alias_anchor_ratio: false },
    };
    let roots: Vec<Spanned<YamlNode>> = serde_saphyr::from_str_multiple_with_options(text, options)
        .map_err(|error| {
            let line = error.location().map_or(1, |location| location.line());
            PolicyError::Yaml(error.to_string()).at(format!("{file}:{line}"))
        })?;

    let mut all = Vec::new();
    let mut seen = BTreeSet::new();
    for root in roots {
        let first_line = root.referenced.line();
        let documents = documents(&root.value.to_json()).map_err(|invalid| {
            let line = root.value.line_of(&invalid.path).unwrap_or(first_line);
            PolicyError::from(invalid).at(format!("{file}:{line}"))
        })?;

        for WrittenDocument { document, .. } in &documents {
            if !seen.insert(document.id.clone()) {
                return Err(
                    PolicyError::Duplicate(document.id.clone()).at(format!("{file}:{first_line}"))
                );
            }
        }
        all.extend(documents);
    }

    Ok(all)
}

fn documents(value: &Value) -> Result<Vec<WrittenDocument>, InvalidField> {
    let read = |root: &Field<'_>| {
        Ok(WrittenDocument {
            document: Document::read(root)?,
            names_namespace: root.get("metadata").get("namespace").exists(),
        })
    };

    let root = Field::strict(value);
    if !root.exists()
        || value["kind"]
            .as_str()
            .is_some_and(|kind| kind.ends_with("List"))
    {
        return root.get("items").list(read);
    }
    Ok(vec![read(&root)?])
}

/// YAML value with the positions of its parts.
enum YamlNode {
    Scalar(Value),
    List(Vec<Spanned<YamlNode>>),
    Mapping(Vec<(Spanned<String>, YamlNode)>),
}

impl YamlNode {
    fn to_json(&self) -> Value {
        match self {
            Self::Scalar(value) => value.clone(),
            Self::List(items) => items.iter().map(|item| item.value.to_json()).collect(),
            Self::Mapping(fields) => fields
                .iter()
                .map(|(key, node)| (key.value.clone(), node.to_json()))
                .collect(),
        }
    }

    /// Returns the line of the field at [`InvalidField::path`], or else that of the closest field
    /// around it.
    fn line_of(&self, path: &str) -> Option<u64> {
        let (location, node, rest) = match self {
            Self::Scalar(_) => return None,
            Self::List(items) => {
                let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
                let item = items.get(index.parse::<usize>().ok()?)?;
                (item.referenced, &item.value, rest)
            }
            // Label keys can contain dots, so choose the longest key that matches the path.
            Self::Mapping(fields) => fields
                .iter()
                .filter_map(|(key, node)| {
                    Some((
                        key.referenced,
                        node,
                        path.strip_prefix('.')?.strip_prefix(&key.value)?,
                    ))
                })
                .filter(|(_, _, rest)| rest.is_empty() || rest.starts_with(['.', '[']))
                .min_by_key(|(_, _, rest)| rest.len())?,
        };

        node.line_of(rest).or(Some(location.line()))
    }
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit_scalars {
    ($($method:ident: $type:ty),+) => {$(
        fn $method<E>(self, value: $type) -> Result<YamlNode, E> {
            Ok(YamlNode::Scalar(value.into()))
        }
    )+};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text, number, list or mapping")
    }

    visit_scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_str: &str);

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<YamlNode, E> {
        // Reject NaN and infinity. JSON would turn them into null, and `port: null` would mean all
        // ports.
        let number = serde_json::Number::from_f64(value)
            .ok_or_else(|| E::custom("the number is not finite"))?;
        Ok(YamlNode::Scalar(number.into()))
    }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::Null))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<YamlNode, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose())
            .collect::<Result<_, _>>()
            .map(YamlNode::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<YamlNode, A::Error> {
        std::iter::from_fn(|| fields.next_entry().transpose())
            .collect::<Result<_, _>>()
            .map(YamlNode::Mapping)
    }
}
