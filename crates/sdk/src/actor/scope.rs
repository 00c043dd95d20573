//! Which application an actor belongs to, and the services that it sees there.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The shared services that an application's actors see.
#[derive(Clone, Default)]
pub(super) struct Scope {
    pub(super) application: String,
    /// Only looked up: the order of type ids differs between builds.
    pub(super) services: BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>,
}

impl Scope {
    pub(super) fn service<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.services.get(&TypeId::of::<T>())?.clone().downcast().ok()
    }
}

/// What stops.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    Node,
    Application(&'a str),
}

impl Part<'_> {
    pub(super) fn has(self, scope: Option<&Scope>) -> bool {
        match self {
            Self::Node => true,
            Self::Application(name) => scope.is_some_and(|scope| scope.application == name),
        }
    }
}
