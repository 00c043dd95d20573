//! The test kit's rolling deploy.

use std::sync::Arc;
use std::time::Duration;

use cairn_sdk::actor::System;

use super::{Boot, SimNode, Simulation, boxed};

/// How long a successor must stay ready before its predecessor stops.
const MIN_READY: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

impl Simulation {
    /// Replaces nodes, one at a time, by nodes that run `boot`, as the update of a service does. A successor starts
    /// beside its predecessor, with the same settings and a suffix to the name. When it has been ready for two seconds,
    /// the first successor must start its singletons and an existing actor of each kind. Then
    /// the predecessor shuts down gracefully, and the successor takes its place in `nodes`.
    ///
    /// # Errors
    /// A successor's `boot` has failed, it was not ready within 30 seconds, or its actors did not start. The deploy is
    /// then rolled back.
    ///
    /// # Panics
    /// If the rollback fails.
    pub async fn deploy<F, E>(
        &self,
        nodes: &mut [SimNode],
        boot: impl Fn(System) -> F + Send + Sync + 'static,
    ) -> Result<(), String>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: std::fmt::Display,
    {
        let boot = boxed(boot);
        let before: Vec<_> = nodes.iter().map(|node| node.boot.clone()).collect();
        for at in 0..nodes.len() {
            if let Err(why) = self.replace(&mut nodes[at], boot.clone(), at == 0).await {
                for (node, boot) in nodes[..at].iter_mut().zip(before) {
                    self.replace(node, boot, false).await.expect("the rollback has failed");
                }
                return Err(why);
            }
        }
        Ok(())
    }

    async fn replace(&self, node: &mut SimNode, boot: Arc<Boot>, is_new: bool) -> Result<(), String> {
        let host = self.add_host();
        let mut other =
            SimNode { suffix: format!(".{}", host.id), host, boot, running: Arc::default(), ..node.clone() };
        other.start().await.inspect_err(|_| other.kill())?;
        let mut outcome = self.await_ready(&other).await;
        if outcome.is_ok() && is_new {
            outcome = self.try_actors(&other).await;
        }
        if outcome.is_ok() {
            std::mem::swap(node, &mut other);
        }
        if other.is_up() {
            other.shutdown().await;
        }
        outcome
    }

    async fn try_actors(&self, node: &SimNode) -> Result<(), String> {
        let began = self.elapsed();
        loop {
            match node.run(|system| async move { system.trial().await }).await {
                Ok(result) if result.failures.is_empty() => return Ok(()),
                Ok(result) => return Err(format!("its actors do not start: {}", result.failures.join("; "))),
                Err(error) if self.elapsed() - began > DEADLINE => {
                    return Err(format!("its actors were not tried: {error}"));
                }
                Err(_) => self.sleep(POLL).await,
            }
        }
    }

    async fn await_ready(&self, node: &SimNode) -> Result<(), String> {
        let began = self.elapsed();
        let mut since = began;
        while self.elapsed() - since < MIN_READY {
            self.sleep(POLL).await;
            let troubles = node.run(|system| async move { system.readiness().troubles }).await;
            if !troubles.is_empty() {
                since = self.elapsed();
            }
            if since - began > DEADLINE {
                return Err(format!("the new version is not ready after {DEADLINE:?}: {}", troubles.join("; ")));
            }
        }
        Ok(())
    }
}
