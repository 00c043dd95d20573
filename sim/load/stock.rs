//! Load: large values that are written once, before any fault, and read again at the end of the run.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures_util::future::join_all;

use super::Load;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::{Run, Verdict};

/// The values that were acknowledged, by their numbers.
#[derive(Default)]
pub struct Stock(Mutex<Vec<u64>>);

#[async_trait(?Send)]
impl Load for Stock {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.early {
            let written = visit(run, true).await;
            *self.0.lock().unwrap() = written;
        }
    }

    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        let there = visit(run, false).await;
        if let Some(lost) = self.0.lock().unwrap().iter().find(|number| !there.contains(number)) {
            let what = format!("number {lost} of the stock is not");
            run.cluster.watch.violations.add("what was acknowledged is there", what);
        }
        Ok(())
    }
}

/// Writes or reads the values. Returns the numbers of those that were acknowledged or found.
async fn visit(run: &Run, write: bool) -> Vec<u64> {
    let (client, node) = run.client(RECOVERY_MAX);
    let numbers = 0..run.cluster.plan.stock;
    let one = move |number: u64| {
        let client = client.clone();
        async move {
            let (key, value) = (format!("stock {number}"), number.to_be_bytes().repeat(256));
            let there = match write {
                true => client.put(key.as_bytes(), &value, None).await.is_ok(),
                false => client.get(key.as_bytes()).await.is_ok_and(|row| row.is_some_and(|row| row.value == value)),
            };
            there.then_some(number)
        }
    };
    let all = node.spawn(async move { join_all(numbers.map(one)).await });
    all.await.unwrap_or_default().into_iter().flatten().collect()
}
