//! What a failed command prints, and its exit status.

use cairn_model::error::{AuthReject, Reject};
use cairn_model::error_text::Cause;
use cairn_operate::Failure;
use cairn_sdk::client::ClientError;

use crate::connection;

/// Prints the error to standard error and returns the exit status. `needs` is appended to a permission error.
pub fn report(failure: &Failure, needs: &str) -> i32 {
    match failure {
        Failure::Fault(_) | Failure::Refused(_) => tell!("error: {failure}"),
        Failure::Usage(_) => {
            tell!("error: {failure}");
            return 2;
        }
        Failure::Client(error @ ClientError::Unavailable(_)) => {
            tell!("error: {error}");
            if let Some(advice) = connection::advice() {
                tell!("{advice}");
            }
            return client_status(error);
        }
        Failure::Client(error) => {
            tell!("error: {error}");
            match error {
                ClientError::Rejected(Reject::Auth(AuthReject::UserMissing)) => tell!("Log in: --user NAME"),
                ClientError::Rejected(Reject::Auth(AuthReject::Denied)) => tell!("{needs}"),
                error if error.cause() == Some(Cause::TokenNeeded) => {
                    tell!(
                        "If the cluster has users, you can log in instead: --user NAME. That works only after: cairn auth enable"
                    );
                }
                _ => {}
            }
            return client_status(error);
        }
    }
    1
}

/// The exit status for a client's error.
pub fn client_status(error: &ClientError) -> i32 {
    match error {
        ClientError::Unavailable(_) => 3,
        ClientError::Unknown(_) => 4,
        ClientError::Rejected(_) | ClientError::RevisionMismatch { .. } | ClientError::Invalid(_) => 1,
    }
}
