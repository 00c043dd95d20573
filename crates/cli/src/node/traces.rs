//! The options for traces and logs, and the channels to their collectors.

use std::path::PathBuf;

use cairn_model::ids::Address;
use cairn_model::io::{Channel, Network as _};
use cairn_sys::{Sockets, Tls, access};
use clap::Args;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use tower::ServiceExt as _;

use crate::Failure;

/// What gRPC's servers accept by default.
const HEADERS_BYTES_MAX: usize = 8 * 1024;
/// The transport sets these, or HTTP/2 forbids them.
const RESERVED: [&str; 8] =
    ["connection", "content-length", "content-type", "host", "keep-alive", "te", "transfer-encoding", "upgrade"];

#[derive(Args, Debug)]
pub struct Traces {
    /// The value of `--otlp`.
    #[arg(skip)]
    pub endpoint: Option<String>,
    /// Send the output of this node's tasks to the gRPC port of an OpenTelemetry collector
    #[arg(long, value_name = "ENDPOINT")]
    pub otlp_logs: Option<String>,
    /// File with headers for the collectors, such as an API key: one NAME: VALUE or NAME=VALUE on each line
    #[arg(long, value_name = "FILE")]
    pub otlp_headers_file: Option<PathBuf>,
    /// Share of new traces to record, from 0 to 1; a call with a traceparent follows that [default: 1]
    #[arg(long, value_name = "RATIO", allow_negative_numbers = true)]
    pub otlp_sample_ratio: Option<f64>,
}

impl Traces {
    /// Checks the options, and returns the channels for traces and for logs. They do not carry the cluster's token.
    pub(super) fn collectors(&self, tls: Option<&Tls>) -> Result<[Option<Channel>; 2], Failure> {
        if let Some(ratio) = self.otlp_sample_ratio.filter(|ratio| !(0.0..=1.0).contains(ratio)) {
            return Err(Failure::usage(format!("otlp_sample_ratio {ratio}: write a number from 0 to 1")));
        }
        let traces = self.channel("otlp", self.endpoint.as_deref(), tls)?;
        let logs = self.channel("otlp_logs", self.otlp_logs.as_deref(), tls)?;
        if traces.is_none() && (self.otlp_sample_ratio.is_some() || self.otlp_headers_file.is_some() && logs.is_none())
        {
            return Err(Failure::usage("otlp_headers_file and otlp_sample_ratio need a collector: set --otlp"));
        }
        Ok([traces, logs])
    }

    fn channel(&self, key: &str, endpoint: Option<&str>, tls: Option<&Tls>) -> Result<Option<Channel>, Failure> {
        let Some(endpoint) = endpoint.filter(|endpoint| !endpoint.is_empty()) else { return Ok(None) };
        let origin = origin(endpoint).ok_or_else(|| {
            let example = "such as http://127.0.0.1:4317";
            Failure::usage(format!("{key} {endpoint:?}: write the address of a collector's gRPC port, {example}"))
        })?;
        let headers = match &self.otlp_headers_file {
            Some(path) => headers(&access::read(path).map_err(Failure::usage)?)
                .map_err(|why| Failure::usage(format!("otlp_headers_file {}: {why}", path.display())))?,
            None => HeaderMap::new(),
        };
        let channel = Sockets { tls: tls.cloned() }.connect_url(&origin, false);
        Ok(Some(Channel::new(channel.map_request(move |mut request: Request<_>| {
            let mut parts = origin.clone().into_parts();
            parts.path_and_query = request.uri().path_and_query().cloned();
            *request.uri_mut() = Uri::from_parts(parts).expect("a gRPC call has a path");
            request.headers_mut().extend(headers.clone());
            request
        }))))
    }
}

fn origin(endpoint: &str) -> Option<Uri> {
    let (scheme, address) = endpoint.split_once("://").unwrap_or(("http", endpoint));
    let address: Address = address.trim_end_matches('/').parse().ok()?;
    format!("{scheme}://{address}").parse().ok().filter(|_| ["http", "https"].contains(&scheme))
}

/// Errors do not quote the file, which holds secrets.
fn headers(text: &str) -> Result<HeaderMap, String> {
    if text.len() > HEADERS_BYTES_MAX {
        return Err(format!("{} bytes; at most {HEADERS_BYTES_MAX}", text.len()));
    }
    let header = |line: &str| {
        let (name, value) = line.split_once([':', '=']).filter(|(_, value)| value.trim().is_ascii())?;
        Some((name.trim().parse::<HeaderName>().ok()?, value.trim().parse::<HeaderValue>().ok()?))
    };
    let mut headers = HeaderMap::new();
    let text = text.replace("\r\n", "\n");
    let lines = (1..).zip(text.split(['\n', '\r']).map(str::trim));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        let (name, mut value) = header(line).ok_or_else(|| format!("line {number}: write NAME: VALUE, in ASCII"))?;
        // The form of OTEL_EXPORTER_OTLP_HEADERS would be sent as one undecoded header.
        if line[name.as_str().len()..].trim_start().starts_with('=') && line.contains([',', '%']) {
            return Err(format!("line {number}: write one NAME: VALUE on each line, without percent-encoding"));
        }
        if RESERVED.contains(&name.as_str()) || name.as_str().starts_with("grpc-") {
            return Err(format!("line {number}: the header {name} is reserved"));
        }
        value.set_sensitive(true);
        headers.append(name, value);
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::headers;

    #[test]
    fn headers_are_read_without_showing_them_in_errors() {
        let read = headers("# key\r\nAuthorization: Basic YQ==\r\n\r\nx-team = a:b\r\n").unwrap();
        assert!(read.len() == 2 && read["authorization"] == "Basic YQ==" && read["x-team"] == "a:b");
        assert_eq!(headers("a: b\nsecret").unwrap_err(), "line 2: write NAME: VALUE, in ASCII");
        assert!(headers("a=b%20c,d=e").unwrap_err().contains("on each line"));
        assert_eq!(headers("TE: x").unwrap_err(), "line 1: the header te is reserved");
    }
}
