//! The options for durable objects and deployments that `cairn dev` and `cairn start` share.

use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::limits::STOP_GRACE;
use cairn_node::NodeBuilder;
use clap::Args;

use crate::units::span;

#[derive(Args, Debug)]
pub struct Objects {
    /// Let the web pages of this origin call the ingress, such as http://localhost:3000; can be repeated
    #[arg(long = "ingress-origin", value_name = "ORIGIN")]
    pub ingress_origins: Vec<String>,
    /// Serve Restate's admin API on this address, such as 127.0.0.1:9070
    #[arg(long, value_name = "ADDRESS")]
    pub admin: Option<Address>,
    /// How long a member that stops waits for the running steps of deployments, up to 1h [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = span)]
    pub stop_grace: Option<Duration>,
}

impl Objects {
    pub fn stop_grace(&self) -> Duration {
        self.stop_grace.unwrap_or(STOP_GRACE)
    }

    pub fn configure(&self, builder: NodeBuilder) -> NodeBuilder {
        let builder = self.ingress_origins.iter().fold(builder, NodeBuilder::ingress_origin);
        self.admin.iter().cloned().fold(builder, NodeBuilder::admin).stop_grace(self.stop_grace())
    }
}
