//! The real [`Issuer`]: ACME by the crate `instant-acme`, with HTTP-01 challenges.

mod facts;
mod web;

use async_trait::async_trait;
use cairn_model::io::issuer::{Account, Issuer, IssuerError, Outcome, Registration};
use cairn_model::proto::v1::{AcmeSettings, CertificateFacts};
use cairn_model::rules::route::CHALLENGE_PATH;
use instant_acme::{
    ChallengeStatus, ChallengeType, Error, Identifier, NewAccount, NewOrder, Order, OrderStatus, Problem,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use self::web::Web;

/// Orders certificates from any CA that speaks ACME.
pub struct Acme;

async fn log_in(web: &Web, account: Account<'_>) -> Result<instant_acme::Account, IssuerError> {
    let lost = |_| IssuerError::new(Outcome::AccountLost, "the account's secret was overwritten");
    let credentials = serde_json::from_str(account.credentials).map_err(lost)?;
    let builder = instant_acme::Account::builder_with_http(Box::new(web.clone()));
    builder.from_credentials(credentials).await.map_err(|error| explain(web, error))
}

fn quote(problem: &Problem) -> String {
    let kind = problem.r#type.as_deref().unwrap_or_default().trim_start_matches("urn:ietf:params:acme:error:");
    format!("the CA says: {} ({kind})", problem.detail.as_deref().unwrap_or_default())
}

fn explain(web: &Web, error: Error) -> IssuerError {
    let (outcome, text) = match &error {
        Error::Api(problem) => {
            let outcome = match problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next()) {
                Some("accountDoesNotExist") => Outcome::AccountLost,
                // A former leader may have finalized the order at the same moment.
                Some("badNonce" | "rateLimited" | "serverInternal" | "orderNotReady") => Outcome::Unknown,
                // Let's Encrypt answers 404 for what it has just created, while its replicas lag.
                _ if matches!(problem.status, Some(404 | 408 | 429 | 500..)) => Outcome::Unknown,
                _ => Outcome::Refused,
            };
            (outcome, quote(problem))
        }
        Error::Json(_) => (Outcome::Unknown, format!("{} did not answer as an ACME server", web.directory)),
        other => (Outcome::Unknown, format!("cannot call {}: {other}", web.directory)),
    };
    IssuerError { outcome, text, retry_after: web.retry_after() }
}

/// Returns the error of the order's validation, if that has failed. With `begins`, it first asks for that validation.
async fn validation(order: &mut Order, begins: bool) -> Result<Option<Problem>, Error> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(None) };
    let mut challenge = authorization.challenge(ChallengeType::Http01).ok_or(Error::Unsupported("http-01"))?;
    if begins && challenge.status == ChallengeStatus::Pending {
        challenge.set_ready().await?;
    }
    Ok(challenge.error.clone())
}

fn signing_request(host: &str, key: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut parameters = CertificateParams::new([host.to_owned()])?;
    parameters.distinguished_name = DistinguishedName::new();
    Ok(parameters.serialize_request(&KeyPair::from_pem(key)?)?.der().to_vec())
}

#[async_trait]
impl Issuer for Acme {
    fn inspect(&self, pem: &[u8]) -> Option<CertificateFacts> {
        facts::inspect(pem)
    }

    fn normalize(&self, pem: &[u8]) -> Option<String> {
        facts::normalize(pem)
    }

    fn generate_key(&self) -> Result<String, IssuerError> {
        KeyPair::generate().map(|key| key.serialize_pem()).map_err(|error| IssuerError::new(Outcome::Unknown, error))
    }

    async fn register(&self, settings: &AcmeSettings) -> Result<Registration, IssuerError> {
        let web = Web::new(settings)?;
        let contact = format!("mailto:{}", settings.email);
        let new = NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
        let builder = instant_acme::Account::builder_with_http(Box::new(web.clone()));
        let (account, credentials) =
            builder.create(&new, settings.directory.clone(), None).await.map_err(|error| explain(&web, error))?;
        let credentials = serde_json::to_string(&credentials).expect("credentials become JSON");
        Ok(Registration { credentials, thumbprint: account.key_thumbprint().into() })
    }

    async fn order(&self, account: Account<'_>, host: &str) -> Result<String, IssuerError> {
        let web = Web::new(account.settings)?;
        let order = log_in(&web, account).await?.new_order(&NewOrder::new(&[Identifier::Dns(host.into())])).await;
        let mut order = order.map_err(|error| {
            // A deactivated account gets this answer (RFC 8555, section 7.3.6).
            let is_lost =
                matches!(&error, Error::Api(it) if it.r#type.iter().any(|kind| kind.ends_with(":unauthorized")));
            let error = explain(&web, error);
            if is_lost { IssuerError { outcome: Outcome::AccountLost, ..error } } else { error }
        })?;
        // This is asked only once. Let's Encrypt shows a running validation as pending, and counts each request for one.
        if order.state().status == OrderStatus::Pending {
            validation(&mut order, true).await.map_err(|error| explain(&web, error))?;
        }
        Ok(order.url().into())
    }

    async fn advance(
        &self,
        account: Account<'_>,
        url: &str,
        host: &str,
        key: &str,
    ) -> Result<Option<String>, IssuerError> {
        let web = Web::new(account.settings)?;
        // Only the order's own status ends it. The CA may have issued the certificate, and issues few for a host.
        let failed = |error| match explain(&web, error) {
            error @ IssuerError { outcome: Outcome::Refused, .. } => IssuerError { outcome: Outcome::Unknown, ..error },
            error => error,
        };
        let mut order = log_in(&web, account).await?.order(url.into()).await.map_err(failed)?;
        match order.state().status {
            OrderStatus::Ready => {
                let request = signing_request(host, key).map_err(|error| IssuerError::new(Outcome::Refused, error))?;
                order.finalize_csr(&request).await.map_err(|error| explain(&web, error))?;
            }
            OrderStatus::Pending | OrderStatus::Processing => {}
            OrderStatus::Valid => return order.certificate().await.map_err(failed),
            OrderStatus::Invalid => {
                let problem = validation(&mut order, false).await.ok().flatten().or(order.state().error.clone());
                let text = problem.as_ref().map_or("the CA has given the order up".into(), quote);
                return Err(IssuerError::new(Outcome::Refused, text));
            }
        }
        Ok(None)
    }

    async fn is_reachable(&self, host: &str, thumbprint: &str) -> bool {
        let answer = web::get(&format!("http://{host}{CHALLENGE_PATH}probe")).await;
        answer.is_ok_and(|body| body == format!("probe.{thumbprint}"))
    }
}
