//! Call counts by method and status code, and call latencies. Only the methods in `proto/` are tracked, so that no
//! client can add a series.

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use cairn_model::proto::descriptors;
use cairn_model::proto::etcdserverpb::RANGE_STREAM;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use tonic::Code;

use crate::{Count, Times, add};

/// The number of each method, by its path.
static METHODS: LazyLock<BTreeMap<String, usize>> = LazyLock::new(|| {
    let mut paths = vec![RANGE_STREAM.to_owned()];
    for service in descriptors().services() {
        paths.extend(service.methods().map(|method| format!("/{}/{}", service.full_name(), method.name())));
    }
    paths.into_iter().zip(0..).collect()
});

const CODES: usize = Code::Unauthenticated as usize + 1;

/// A method of some service.
#[derive(Clone, Copy)]
pub struct Method {
    /// `package.Service/Method`.
    pub name: &'static str,
    number: usize,
}

/// Counts of gRPC calls by method and status code, and their latencies by method.
#[derive(Debug)]
pub struct Calls {
    counts: Family<[(&'static str, String); 2], Count>,
    times: Family<[(&'static str, &'static str); 1], Histogram>,
    /// The series of each method, looked up at its first call.
    series: Vec<(OnceLock<Times>, [OnceLock<Count>; CODES])>,
}

impl Calls {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let times: Family<_, _> = Family::new_with_constructor(|| Times::new().0);
        registry.register_with_unit("call", "Time until the answer of a call begins", Unit::Seconds, times.clone());
        let counts = add(registry, "calls", "Calls by method, and by the code with which their answer begins");
        Self { counts, times, series: METHODS.iter().map(|_| Default::default()).collect() }
    }

    /// The method at a path.
    pub fn method(&self, path: &str) -> Option<Method> {
        METHODS.get_key_value(path).map(|(path, number)| Method { name: &path[1..], number: *number })
    }

    /// Records one call; `took` is the time until its answer began.
    pub fn observe(&self, method: Method, code: Code, took: Duration) {
        let (times, counts) = &self.series[method.number];
        times.get_or_init(|| Times(self.times.get_or_create(&[("method", method.name)]).clone())).observe(took);
        let labels = || [("method", method.name.to_owned()), ("code", format!("{code:?}"))];
        counts[code as usize].get_or_init(|| self.counts.get_or_create(&labels()).clone()).inc();
    }
}
