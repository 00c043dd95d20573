//! Why a client gets no answer, and what its user can do. [`ClientError`](super::ClientError) has only a text for that.

use cairn_model::error_text::Cause;
use cairn_sys::ConnectionFailure;
use tonic::Status;

use super::Client;

/// Why an endpoint does not serve. If endpoints differ, the first variant among them explains most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outage {
    NoQuorum,
    LoginTimedOut,
    /// The member answers, and its own message says what has failed.
    Explained,
    Connection(ConnectionFailure),
}

impl Outage {
    pub(super) fn of(status: &Status) -> Option<Self> {
        match std::error::Error::source(status) {
            Some(source) => ConnectionFailure::of(source).map(Self::Connection),
            None if Cause::of_message(status.message()) == Some(Cause::NoQuorum) => Some(Self::NoQuorum),
            None => Some(Self::Explained),
        }
    }

    pub(super) fn of_login(status: &Status) -> Option<Self> {
        match Cause::of_message(status.message()) {
            Some(Cause::TimedOut) => Some(Self::LoginTimedOut),
            _ => Self::of(status),
        }
    }
}

impl Client {
    /// What the user can do about the failures since the last answer, in the terms of the command line.
    #[doc(hidden)]
    pub fn advice(&self) -> Option<&'static str> {
        use ConnectionFailure::{Broken, NoListener, NotPlain, NotTls, OtherAuthority};
        Some(match self.lock().outage? {
            Outage::NoQuorum => "See which members are missing, and what to do: cairn cluster status",
            Outage::LoginTimedOut => {
                "A login needs a majority of the voters. With --token-file instead of --user, `cairn cluster status` shows which are missing"
            }
            Outage::Explained | Outage::Connection(NotPlain) => return None,
            Outage::Connection(NoListener) => {
                "Is a node running there? If it has yet to join a cluster, its log says why. To try Cairn, run: cairn dev"
            }
            Outage::Connection(NotTls) => "The endpoint does not use TLS: leave out --tls-ca",
            Outage::Connection(OtherAuthority) => "The endpoint's certificate is not from the authority in --tls-ca",
            Outage::Connection(Broken) => "The endpoint accepts connections. If it uses TLS, give --tls-ca",
        })
    }

    pub(super) fn note_outage(&self, outage: Option<Outage>) {
        let mut state = self.lock();
        state.outage = state.outage.into_iter().chain(outage).min();
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use cairn_model::io::ChannelError;

    use super::*;

    #[test]
    fn an_outage_follows_from_the_type_of_a_local_error() {
        let of = |error: ChannelError| Outage::of(&Status::from_error(error.into()));
        let refused = || io::Error::new(io::ErrorKind::ConnectionRefused, "no majority").into();
        assert_eq!(of(ChannelError::Connect(refused())), Some(Outage::Connection(ConnectionFailure::NoListener)));
        assert_eq!(of(ChannelError::Broken(refused())), Some(Outage::Connection(ConnectionFailure::Broken)));
        assert_eq!(of(ChannelError::Connect("tcp connect error".into())), None);
    }

    #[test]
    fn a_member_that_answers_explains_more_than_one_that_is_down() {
        let down = Some(Outage::Connection(ConnectionFailure::NoListener));
        let beside_down = |message| Outage::of(&Status::unavailable(message)).min(down);
        assert_eq!(beside_down("not done: no leader is known"), Some(Outage::NoQuorum));
        assert_eq!(beside_down("worker 2 cannot be reached: tcp connect error"), Some(Outage::Explained));
    }
}
