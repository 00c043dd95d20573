//! Who builds a service's image, and when its tag is looked up.

use std::str::FromStr;
use std::time::Duration;

use jiff::SpanRelativeTo;

use crate::service::Service;

/// The builders in the order of preference, each with skopeo's transport to its images.
pub const BUILDERS: [Builder; 3] = [
    Builder { program: "docker", transport: "docker-daemon:", options: &[] },
    // The OCI's format, which is their default, has no HEALTHCHECK. Without cached layers, each build is a new image.
    Builder { program: "podman", transport: "containers-storage:", options: &["--format=docker", "--layers"] },
    Builder { program: "buildah", transport: "containers-storage:", options: &["--format=docker", "--layers"] },
];

/// A program with the command `build`.
#[derive(Clone, Copy)]
pub struct Builder {
    /// Its name in `PATH`.
    pub program: &'static str,
    /// What precedes a tag in the name of one of its images.
    pub transport: &'static str,
    options: &'static [&'static str],
}

impl Builder {
    /// The whole command line for these arguments of `build`.
    pub fn command<'a>(&self, arguments: &'a [String]) -> Vec<&'a str> {
        [&[self.program, "build"], self.options]
            .concat()
            .into_iter()
            .chain(arguments.iter().map(String::as_str))
            .collect()
    }
}

/// When a registry is asked what a tag means.
#[derive(Clone, Copy, PartialEq)]
pub enum Policy {
    /// In each command.
    Always,
    /// If the project does not have the tag.
    Missing,
    /// The project must have the tag.
    Never,
    /// If the last answer is this old.
    Every(Duration),
}

impl Policy {
    pub(crate) const EXPECTED: &str = "always, missing, never, build, daily, weekly or every_12h";
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let period = match text {
            "always" => return Ok(Self::Always),
            "missing" | "if_not_present" | "refresh" | "build" | "" => return Ok(Self::Missing),
            "never" => return Ok(Self::Never),
            "daily" => "1d",
            "weekly" => "1w",
            _ => text.strip_prefix("every_").unwrap_or_default(),
        };
        let period = period.parse().and_then(|span: jiff::Span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
        period.map(|period| Self::Every(period.unsigned_abs())).map_err(|_| format!("write {}", Self::EXPECTED))
    }
}

/// Whether a service's image is in a builder's store, where only the user moves a tag.
pub fn is_built(service: &Service) -> bool {
    let name = service.keys["image"]["name"].as_str().unwrap_or_default();
    BUILDERS.iter().any(|builder| name.starts_with(builder.transport))
}
