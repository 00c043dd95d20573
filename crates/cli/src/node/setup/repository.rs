//! The repository of a new cluster's backups: which credentials it needs, and its creation.

use std::collections::BTreeMap;
use std::path::Path;

use cairn_drivers::storage::repository::Repository;
use cairn_drivers::storage::restic;
use cairn_model::io::restic::Result;
use cairn_model::proto::v1::ExpectedRepository;
use cairn_worker::repository::{Opening, Session};

/// The variables that restic 0.18 reads for each kind of repository. Those that name a file or a
/// profile are left out, because they lead to this machine.
const CREDENTIALS: [(&str, &[&str]); 6] = [
    (
        "s3:",
        &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_DEFAULT_REGION",
            "RESTIC_AWS_ASSUME_ROLE_ARN",
            "RESTIC_AWS_ASSUME_ROLE_SESSION_NAME",
            "RESTIC_AWS_ASSUME_ROLE_EXTERNAL_ID",
            "RESTIC_AWS_ASSUME_ROLE_POLICY",
            "RESTIC_AWS_ASSUME_ROLE_REGION",
            "RESTIC_AWS_ASSUME_ROLE_STS_ENDPOINT",
        ],
    ),
    ("b2:", &["B2_ACCOUNT_ID", "B2_ACCOUNT_KEY"]),
    ("rest:", &["RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"]),
    ("gs:", &["GOOGLE_PROJECT_ID"]),
    ("azure:", &["AZURE_ACCOUNT_NAME", "AZURE_ACCOUNT_KEY", "AZURE_ACCOUNT_SAS", "AZURE_ENDPOINT_SUFFIX"]),
    (
        "swift:",
        &[
            "ST_AUTH",
            "ST_USER",
            "ST_KEY",
            "OS_AUTH_URL",
            "OS_REGION_NAME",
            "OS_USERNAME",
            "OS_USER_ID",
            "OS_PASSWORD",
            "OS_TENANT_ID",
            "OS_TENANT_NAME",
            "OS_USER_DOMAIN_NAME",
            "OS_USER_DOMAIN_ID",
            "OS_PROJECT_NAME",
            "OS_PROJECT_DOMAIN_NAME",
            "OS_PROJECT_DOMAIN_ID",
            "OS_TRUST_ID",
            "OS_APPLICATION_CREDENTIAL_ID",
            "OS_APPLICATION_CREDENTIAL_NAME",
            "OS_APPLICATION_CREDENTIAL_SECRET",
            "OS_STORAGE_URL",
            "OS_AUTH_TOKEN",
        ],
    ),
];
/// A service principal, which Azure's library uses only if the account has neither a key nor a token.
const AZURE_PRINCIPAL: [&str; 3] = ["AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET"];
/// Version 0.5 has copied all variables that begin like this.
const ONCE_COPIED: [&str; 5] = ["AWS_", "B2_", "AZURE_", "OS_", "RESTIC_REST_"];

/// Adds those of this process's variables that a repository needs to the variables of `file`, and names them.
pub(super) fn add_credentials(address: &str, variables: &mut BTreeMap<String, String>, file: &Path) {
    let exported =
        |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty() && !value.contains(['\n', '\r']));
    let kind = CREDENTIALS.iter().find(|(start, _)| address.starts_with(start));
    let mut needed = kind.map_or(Vec::new(), |(_, names)| names.to_vec());
    let has = |name: &str| exported(name).is_some() || variables.contains_key(name);
    if address.starts_with("azure:") && !has("AZURE_ACCOUNT_KEY") && !has("AZURE_ACCOUNT_SAS") {
        needed.extend(AZURE_PRINCIPAL);
    }

    let mut copied = Vec::new();
    for name in &needed {
        if let Some(value) = exported(name) {
            variables.insert((*name).into(), value);
            copied.push(*name);
        }
    }
    if !copied.is_empty() {
        say!("each machine gets these of your variables for restic: {}", copied.join(", "));
    }
    let is_foreign = |name: &&str| ONCE_COPIED.iter().any(|start| name.starts_with(start)) && !needed.contains(name);
    let foreign = Vec::from_iter(variables.keys().map(String::as_str).filter(is_foreign));
    if !foreign.is_empty() {
        let (file, names) = (file.display(), foreign.join(", "));
        tell!(
            "warning: {file} also has {names}; if this repository does not need them, delete them and run this again"
        );
    }
    if address.starts_with("s3:") && !variables.contains_key("AWS_ACCESS_KEY_ID") {
        tell!(
            "warning: AWS_ACCESS_KEY_ID is not exported, so restic has no credentials unless the machines provide them"
        );
    }
}

/// Opens a repository, or creates it unless an earlier run has. Returns whether it is new.
pub(super) fn open(repository: &Repository, cache: &Path, is_known: bool) -> Result<bool> {
    let program = repository.program(cache)?;
    let opening = Opening {
        expected: &ExpectedRepository { is_known, ..ExpectedRepository::default() },
        accepts_any: false,
        may_create: true,
        accept_command: "give --backup-to another path, or run restic init",
    };
    restic::run(Session::new(&program).open(opening))
}
