//! YAML as Go's parser reads it. Unlike `yaml_serde::Value`, it accepts duplicate keys, applies
//! `<<` merges in file order, and ignores all documents after the first.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, SeqAccess, Visitor},
};

#[derive(Debug)]
pub(super) enum Node {
    /// A null value is empty.
    Scalar(String),
    Sequence(Vec<Self>),
    /// The last value of each key, in file order.
    Mapping(Vec<(String, Self)>),
}

impl Node {
    pub(super) fn of_first_document(text: &str) -> Result<Self, yaml_serde::Error> {
        let first = yaml_serde::Deserializer::from_str(text).next();
        first.map_or(Ok(Self::Scalar(String::new())), Self::deserialize)
    }

    /// The value in the syntax of a flag, where commas separate a list. `None` for a mapping.
    pub(super) fn text(&self) -> Option<String> {
        match self {
            Self::Scalar(text) => Some(text.clone()),
            Self::Sequence(items) => {
                Some(items.iter().map(Self::text).collect::<Option<Vec<_>>>()?.join(","))
            }
            Self::Mapping(_) => None,
        }
    }

    /// The entries that `<<` adds. In a sequence, earlier mappings take precedence.
    fn into_merged(self) -> Option<Vec<(String, Self)>> {
        match self {
            Self::Scalar(_) => None,
            Self::Sequence(items) => {
                let merged: Option<Vec<_>> = items.into_iter().map(Self::into_merged).collect();
                Some(merged?.into_iter().rev().flatten().collect())
            }
            Self::Mapping(entries) => Some(entries),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, number, list or mapping")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Scalar(text.to_owned()))
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        self.visit_str("")
    }

    fn visit_none<E: Error>(self) -> Result<Node, E> {
        self.visit_str("")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Scalar(value.to_string()))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Scalar(value.to_string()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Scalar(value.to_string()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Scalar(yaml_serde::Number::from(value).to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element()? {
            items.push(item);
        }
        Ok(Node::Sequence(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries: Vec<(String, Node)> = Vec::new();
        while let Some((key, value)) = map.next_entry::<String, Node>()? {
            let added = if key == "<<" { value.into_merged() } else { Some(vec![(key, value)]) };
            let invalid = || Error::custom("`<<` must be a mapping or a list of mappings");
            for (key, value) in added.ok_or_else(invalid)? {
                entries.retain(|(earlier, _)| *earlier != key);
                entries.push((key, value));
            }
        }
        Ok(Node::Mapping(entries))
    }
}
