//! The names and addresses of actors.

use std::fmt;

use crate::limits::{ACTOR_ID_BYTES_MAX, ACTOR_NAME_BYTES_MAX};

/// Stands for the node in the address of a global name.
const GLOBAL: &str = "global";

/// Where a message goes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ActorAddress {
    /// `name@node`.
    Named {
        /// The name under which the actor is registered on its node.
        name: String,
        /// The node's name, for which `global` is not allowed.
        node: String,
    },
    /// `name@global`.
    Global(String),
    /// `kind/id`. The id may contain `/` and `@`.
    Virtual {
        /// The part before the first `/`, which decides the nodes that can activate the actor.
        kind: String,
        /// Names the actor within its kind: 1 to `ACTOR_ID_BYTES_MAX` bytes, without control characters.
        id: String,
    },
}

impl ActorAddress {
    /// Parses an address. A bare name is on the node `home`, if there is one.
    pub fn parse(text: &str, home: Option<&str>) -> Result<Self, String> {
        if let Some((kind, id)) = text.split_once('/') {
            check_name("kind", kind)?;
            if !(1..=ACTOR_ID_BYTES_MAX).contains(&id.len()) {
                return Err(format!(
                    "the id of a virtual actor has {} bytes; from 1 to {ACTOR_ID_BYTES_MAX}",
                    id.len()
                ));
            }
            if id.chars().any(char::is_control) {
                return Err(format!("the id {id:?} of a virtual actor contains a control character"));
            }
            return Ok(Self::Virtual { kind: kind.into(), id: id.into() });
        }
        let (name, node) = text.split_once('@').map_or((text, home), |(name, node)| (name, Some(node)));
        check_name("actor name", name)?;
        match node {
            None => Err(format!("the address {text:?} has no node: write {text}@NODE, {text}@{GLOBAL} or KIND/ID")),
            Some(GLOBAL) => Ok(Self::Global(name.into())),
            Some(node) => check_node(node).map(|()| Self::Named { name: name.into(), node: node.into() }),
        }
    }
}

impl fmt::Display for ActorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named { name, node } => write!(f, "{name}@{node}"),
            Self::Global(name) => write!(f, "{name}@{GLOBAL}"),
            Self::Virtual { kind, id } => write!(f, "{kind}/{id}"),
        }
    }
}

/// Checks a name that becomes part of keys and addresses.
pub fn check_name(what: &str, name: &str) -> Result<(), String> {
    if !(1..=ACTOR_NAME_BYTES_MAX).contains(&name.len()) {
        return Err(format!("the {what} has {} bytes; from 1 to {ACTOR_NAME_BYTES_MAX}", name.len()));
    }
    match name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte)) {
        true => Ok(()),
        false => Err(format!("the {what} {name:?} may contain only ASCII letters, digits and - _ . :")),
    }
}

/// Checks a node name as `check_name` does, and refuses the reserved name `global`.
pub fn check_node(node: &str) -> Result<(), String> {
    match node {
        GLOBAL => Err(format!("the node name {GLOBAL:?} is reserved for global names")),
        _ => check_name("node name", node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_prints_as_it_was_written() {
        for text in ["a@b", "a@global", "cart/ann", "cart/ann@example.org/ü"] {
            assert_eq!(ActorAddress::parse(text, None).unwrap().to_string(), text);
        }
        assert_eq!(ActorAddress::parse("a", Some("here")).unwrap().to_string(), "a@here");
        for text in ["", "a", "@b", "a@", "a@b@c", "a b@c", "/x", "cart/", "cart/\n", "a@b/c"] {
            assert!(ActorAddress::parse(text, None).is_err(), "{text:?}");
        }
    }
}
