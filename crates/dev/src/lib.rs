//! An empty crate that depends on every external dependency of the workspace.
//!
//! Cargo resolves features for the selected packages only, so `cargo test -p cairn-state` would build the dependencies
//! again with fewer features. Every crate has this one as a dev-dependency, which makes all selections resolve alike.
//! Programs that use Cairn never build it.
