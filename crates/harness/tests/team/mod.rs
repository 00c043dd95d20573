//! A state to which root and one team send commands as JSON.

use cairn_model::proto::descriptors;
use cairn_model::proto::v1::reply;
use cairn_model::rules::auth::Principal;
use cairn_state::command;
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};

/// A state with the namespace `a`, whose role `a` has a token and may write all keys.
pub struct Cluster(pub cairn_harness::Cluster);

pub fn team() -> String {
    Principal::Token { id: 1, role: "a" }.name()
}

#[track_caller]
pub fn assert_refused(outcome: Result<(), String>, why: &str) {
    assert!(outcome.as_ref().is_err_and(|it| it.contains(why)), "{outcome:?}");
}

impl Cluster {
    pub fn new(format: u32, mut row: Value) -> Self {
        let mut it = Self(cairn_harness::Cluster::new(format));
        row["name"] = json!("a");
        row["drivers"] = json!(["process"]);
        let all = json!({"permType": 2, "key": "AA==", "range_end": "AA=="});
        for command in [
            json!({"set_credential_key": {"key": "A".repeat(43) + "="}}),
            json!({"change_access": {"create_namespace": row}}),
            json!({"change_auth": {"add_role": {"name": "a"}}}),
            json!({"change_auth": {"grant_permission": {"name": "a", "perm": all}}}),
            json!({"change_access": {"grant": {"namespace": "a", "role": "a", "permissions": [2]}}}),
            json!({"change_access": {"create_token": {"role": "a"}}}),
        ] {
            it.root(command).unwrap();
        }
        it
    }

    pub fn send(&mut self, user: &str, mut command: Value) -> Result<(), String> {
        command["user"] = json!(user);
        let command =
            DynamicMessage::deserialize(descriptors().get_message_by_name("cairn.v1.Command").unwrap(), command)
                .unwrap();
        match self.0.execute_command(&command.transcode_to().unwrap()) {
            reply::Kind::Rejection(it) => Err(command::reject(&it).unwrap().to_string()),
            _ => Ok(()),
        }
    }

    pub fn root(&mut self, command: Value) -> Result<(), String> {
        self.send("root", command)
    }
}
