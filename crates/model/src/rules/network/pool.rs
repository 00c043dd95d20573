//! The addresses of a network, and which of them a VM may get.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;

use super::quoted;
use crate::error::Reject;
use crate::limits::NETWORK_RESERVED_MAX;
use crate::proto::v1::NetworkSpec;
use crate::rules::invalid;

/// The longest prefix that leaves an address beside the gateway.
const PREFIX_LENGTH_MAX: u8 = 30;
/// RFC 1918 and RFC 6598. Any other range would hide a part of the internet from the workers.
const PRIVATE: [&str; 4] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"];

/// A valid range with its reservations.
pub struct Pool {
    /// The whole private subnet, including the gateway and the reserved addresses.
    pub range: Ipv4Net,
    reserved: Vec<RangeInclusive<u32>>,
}

/// Parses a dotted IPv4 address; the error names `field`.
pub fn parse_address(field: &str, text: &str) -> Result<Ipv4Addr, Reject> {
    text.parse().or_else(|_| invalid(field, format!("{}; write an IPv4 address, such as 10.42.0.5", quoted(text))))
}

/// The first address after the range's network address.
pub fn gateway(range: Ipv4Net) -> Ipv4Addr {
    (range.network().to_bits() + 1).into()
}

/// Whether two ranges have an address in common.
pub fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// The MAC of an address. When another VM gets the address, the ARP caches of its neighbours are still right.
pub fn mac(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:ca:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

fn parse_range(text: &str) -> Result<Ipv4Net, Reject> {
    let is_private = |range: &Ipv4Net| PRIVATE.iter().flat_map(|it| it.parse::<Ipv4Net>()).any(|it| it.contains(range));
    let rule = match text.parse::<Ipv4Net>() {
        Err(_) => "write an IPv4 range, such as 10.42.0.0/24".into(),
        Ok(range) if range.prefix_len() > PREFIX_LENGTH_MAX => format!("the smallest is a /{PREFIX_LENGTH_MAX}"),
        Ok(range) if !is_private(&range) => format!("it must lie within one of {}", PRIVATE.join(", ")),
        Ok(range) if range.trunc().to_string() != text => format!("write it as {}", range.trunc()),
        Ok(range) => return Ok(range),
    };
    invalid("range", format!("{}; {rule}", quoted(text)))
}

impl Pool {
    pub(crate) fn of(spec: &NetworkSpec) -> Result<Self, Reject> {
        let range = parse_range(&spec.range)?;
        if spec.reserved.len() > NETWORK_RESERVED_MAX {
            return invalid("reserved", format!("{} entries; at most {NETWORK_RESERVED_MAX}", spec.reserved.len()));
        }
        let parse = |text: &String| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            match [first, last].map(|it| it.parse::<Ipv4Addr>().ok().filter(|it| range.contains(it))) {
                [Some(first), Some(last)] if first <= last => Ok(first.to_bits()..=last.to_bits()),
                _ => invalid("reserved", format!("{}; write ADDRESS or FIRST-LAST within {range}", quoted(text))),
            }
        };
        Ok(Self { range, reserved: spec.reserved.iter().map(parse).collect::<Result<_, _>>()? })
    }

    /// The addresses that a VM may have.
    pub fn usable(&self) -> RangeInclusive<Ipv4Addr> {
        (gateway(self.range).to_bits() + 1).into()..=(self.range.broadcast().to_bits() - 1).into()
    }

    /// The usable addresses that are neither reserved nor taken, in order. The cost does not grow with the range.
    pub fn free(&self, taken: impl Iterator<Item = u32>) -> Vec<RangeInclusive<u32>> {
        let broadcast = self.range.broadcast().to_bits();
        let singles = taken.chain([broadcast]).map(|address| address..=address);
        let mut blocked: Vec<_> = singles.chain(self.reserved.iter().cloned()).collect();
        blocked.sort_by_key(|range| *range.start());
        let mut next = self.usable().start().to_bits();
        let mut free = Vec::new();
        for range in blocked {
            free.extend((next < *range.start()).then(|| next..=range.start() - 1));
            next = next.max(range.end() + 1);
        }
        free
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_free_addresses_are_those_of_a_scan(reserved in vec((0..32u8, 0..32u8), 0..3), taken in vec(2..31u8, 0..9)) {
            let bits = |last: u8| Ipv4Addr::new(10, 0, 0, last).to_bits();
            let reserved: Vec<_> = reserved.into_iter().map(|(a, b)| a.min(b)..=a.max(b)).collect();
            let texts = reserved.iter().map(|it| format!("10.0.0.{}-10.0.0.{}", it.start(), it.end())).collect();
            let spec = NetworkSpec { range: "10.0.0.0/27".into(), reserved: texts, ..NetworkSpec::default() };
            let rows = taken.iter().copied().map(bits);
            let scanned = (2..31).filter(|it| !taken.contains(it) && !reserved.iter().any(|range| range.contains(it)));
            prop_assert!(Pool::of(&spec).unwrap().free(rows).into_iter().flatten().eq(scanned.map(bits)));
        }
    }
}
