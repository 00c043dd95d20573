//! The order in which a worker tries servers.
//!
//! A configured address (a seed) that the cluster does not list is usually stale, and each try of a silent address costs
//! seconds of the worker's lease. So the worker tries one such seed only after all known servers have failed.

use cairn_model::ids::Address;

pub(super) struct Rotation {
    server_turn: usize,
    seed_turn: usize,
    /// How many known servers were tried in this round.
    tried: usize,
}

impl Rotation {
    pub(super) fn starting_at(turn: usize) -> Self {
        Self { server_turn: turn, seed_turn: turn, tried: 0 }
    }

    /// The address to try next. One of the two lists must have an address.
    pub(super) fn next(&mut self, servers: &[Address], seeds: &[Address]) -> Address {
        let seeds: Vec<&Address> = other_seeds(servers, seeds).collect();
        if self.tried >= servers.len() && !seeds.is_empty() {
            self.begin_round();
            self.seed_turn += 1;
            return seeds[(self.seed_turn - 1) % seeds.len()].clone();
        }
        self.tried += 1;
        self.server_turn += 1;
        servers[(self.server_turn - 1) % servers.len()].clone()
    }

    /// Puts all known servers before the next seed again.
    pub(super) fn begin_round(&mut self) {
        self.tried = 0;
    }
}

/// The seeds that are not among the known servers.
pub(super) fn other_seeds<'a>(servers: &'a [Address], seeds: &'a [Address]) -> impl Iterator<Item = &'a Address> {
    seeds.iter().filter(|seed| !servers.contains(seed))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a host.
    fn tries(rotation: &mut Rotation, servers: &str, seeds: &str, count: usize) -> String {
        let parse =
            |hosts: &str| -> Vec<Address> { hosts.chars().map(|host| format!("{host}:1").parse().unwrap()).collect() };
        let (servers, seeds) = (parse(servers), parse(seeds));
        (0..count).map(|_| rotation.next(&servers, &seeds).to_string().remove(0)).collect()
    }

    #[test]
    fn one_unlisted_seed_follows_each_failed_round() {
        assert_eq!(tries(&mut Rotation::starting_at(1), "abc", "axy", 12), "bcaybcaxbcay");
        assert_eq!(tries(&mut Rotation::starting_at(0), "ab", "ba", 5), "ababa");
        assert_eq!(tries(&mut Rotation::starting_at(0), "", "xy", 3), "xyx");
    }

    #[test]
    fn a_server_that_has_served_starts_a_new_round() {
        let mut rotation = Rotation::starting_at(0);
        assert_eq!(tries(&mut rotation, "abc", "x", 3), "abc");
        rotation.begin_round();
        assert_eq!(tries(&mut rotation, "abc", "x", 4), "abcx");
    }
}
