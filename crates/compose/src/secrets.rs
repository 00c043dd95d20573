//! The places of a project's secrets. Each value has a place of its own, so a changed secret is an update that can be
//! rolled back.
//!
//! | place | name |
//! |---|---|
//! | a key | `/secrets/compose/NAMESPACE/PROJECT/SECRET/NUMBER` |
//! | a sealed secret | `compose.PROJECT.SECRET.NUMBER` |

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::mounts::{Mounted, Text};
use crate::service::Service;

/// How the places of a project's secrets begin.
#[derive(Clone, Default)]
pub struct Prefixes {
    /// Of its keys.
    pub keys: String,
    /// Of its sealed secrets.
    pub sealed: String,
}

impl Prefixes {
    /// Those of a project.
    pub fn new(namespace: &str, project: &str) -> Self {
        Self { keys: format!("/secrets/compose/{namespace}/{project}/"), sealed: format!("compose.{project}.") }
    }

    /// For each secret that services use: its place without the number, and its value.
    pub fn used<'a>(&self, services: &'a [Service]) -> BTreeMap<&'a String, (String, &'a Bytes)> {
        let mut used = BTreeMap::new();
        for text in texts(services) {
            if let Text::Secret { name, value, is_sealed } = text {
                let start =
                    if *is_sealed { format!("{}{name}.", self.sealed) } else { format!("{}{name}/", self.keys) };
                used.insert(name, (start, value));
            }
        }
        used
    }
}

/// Whether a place is a key, and not a sealed secret.
pub fn is_key(place: &str) -> bool {
    place.starts_with('/')
}

/// The secrets and configs that some services mount as files.
pub fn texts(services: &[Service]) -> impl Iterator<Item = &Text> {
    let mounts = services.iter().flat_map(|service| service.mounts.values());
    mounts.filter_map(|mounted| if let Mounted::File { text, .. } = mounted { Some(text) } else { None })
}
