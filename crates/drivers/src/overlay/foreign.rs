//! Reads the machine's other firewalls. No rule of Cairn's can accept what another table drops, and a machine cannot send
//! itself a packet from outside, so this path is inspected and not probed.
//!
//! A hook counts as closed if its chain drops by default, and no rule that it leads to names what Cairn needs. So a rule
//! that allows too little goes unnoticed, but the remedy ends the problem.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Instant;

use cairn_model::io::paths::Dependencies;
use cairn_model::proto::v1::PathFault;
use cairn_model::proto::v1::path_fault::Kind;
use ipnet::Ipv4Net;

use super::probes::fault;
use super::tools::{self, NFT};

/// A large ruleset takes long to list, so it is listed again only after this many times as long.
const PAUSE_FACTOR: u32 = 50;

/// One table of nftables or iptables, in lower case.
#[derive(Debug, Default)]
struct Table {
    name: String,
    bases: Vec<BaseChain>,
    /// The words of each rule, by chain. A set is there as `@NAME`.
    rules: BTreeMap<String, Vec<Vec<String>>>,
}

#[derive(Debug)]
struct BaseChain {
    name: String,
    hook: String,
    is_dropping: bool,
}

impl Table {
    fn add(&mut self, chain: &str, rule: &str) {
        let mut words = Vec::new();
        let mut is_comment = false;
        for (at, part) in rule.split('"').enumerate() {
            if at % 2 == 0 || !is_comment {
                words.extend(part.split([' ', ',']).filter(|it| !["", "counter", "-j"].contains(it)).map(String::from));
            }
            is_comment = part.ends_with("comment ");
        }
        self.rules.entry(chain.into()).or_default().push(words);
    }

    /// The rules that may let a packet through a base chain. `None` if it accepts by default.
    fn exceptions<'a>(&'a self, base: &'a BaseChain) -> Option<Vec<&'a Vec<String>>> {
        let is_dropping = |word: &String| word == "drop" || word == "reject";
        let mut firsts = self.rules.get(&base.name).into_iter().flatten().filter_map(|rule| rule.first());
        if !firsts.find(|word| *word == "accept" || is_dropping(word)).map_or(base.is_dropping, is_dropping) {
            return None;
        }
        let mut exceptions = Vec::new();
        let mut seen = BTreeSet::from([&base.name]);
        let mut open = vec![&base.name];
        while let Some(chain) = open.pop() {
            for rule in self.rules.get(chain).into_iter().flatten().filter(|rule| !rule.iter().any(is_dropping)) {
                open.extend(rule.iter().filter(|word| self.rules.contains_key(*word) && seen.insert(*word)));
                exceptions.push(rule);
            }
        }
        Some(exceptions)
    }
}

fn names_guests(rule: &[String], range: &Ipv4Net) -> bool {
    let is_bridge = |word: &str| word.starts_with("cairn-") || word == "cairn+" || word == "cairn*";
    rule.iter().any(|word| is_bridge(word) || word.parse().is_ok_and(|it: Ipv4Net| it.contains(range)))
}

fn names_port(rule: &[String], port: u16) -> bool {
    let opens_interface = matches!(rule, [key, name, verdict]
        if ["-i", "iif", "iifname"].contains(&&**key) && name.starts_with('e') && verdict == "accept");
    let has_port = |word: &String| {
        let (first, last) = word.split_once([':', '-']).unwrap_or((word, word));
        first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
    };
    opens_interface || rule.iter().any(has_port)
}

/// Parses the output of `iptables -S`.
fn of_iptables(name: &str, text: &str) -> Table {
    let mut table = Table { name: name.into(), ..Table::default() };
    for line in text.to_lowercase().lines() {
        match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["-p", chain, policy] => {
                table.bases.push(BaseChain { name: chain.into(), hook: chain.into(), is_dropping: policy == "drop" })
            }
            ["-a", chain, rule] => table.add(chain, rule),
            _ => {}
        }
    }
    table
}

/// Parses the output of `nft --stateless list ruleset`, and leaves out the tables that see no IPv4, and Cairn's.
fn of_nftables(text: &str) -> Vec<Table> {
    let mut tables = Vec::<Table>::new();
    let mut chain = String::new();
    for line in text.to_lowercase().lines().map(str::trim) {
        match (&line.split(' ').collect::<Vec<_>>()[..], tables.last_mut()) {
            (["table", family, name, ..], _) => {
                tables.push(Table { name: format!("table {family} {name}"), ..Table::default() })
            }
            (["chain", name, ..], _) => chain = (*name).into(),
            (["set" | "map", name, "{"], _) => chain = format!("@{name}"),
            (["type", _, "hook", hook, ..], Some(table)) => {
                table.bases.push(BaseChain {
                    name: chain.clone(),
                    hook: (*hook).into(),
                    is_dropping: line.contains("policy drop"),
                });
            }
            (_, Some(table)) => table.add(&chain, line),
            (_, None) => {}
        }
    }
    tables.retain(|it| {
        it.name.starts_with("table ip ") || it.name.starts_with("table inet ") && !it.name.contains(" cairn")
    });
    tables
}

fn read() -> Vec<Table> {
    let run =
        |tool, arguments: &[&str]| Some(String::from_utf8_lossy(&tools::run(tool, arguments, "").ok()?).into_owned());
    let mut tables = of_nftables(&run(NFT, &["--stateless", "list", "ruleset"]).unwrap_or_default());
    // nft may not be able to show the matches of iptables.
    if let Some(table) = tables.iter_mut().find(|table| table.name == "table ip filter")
        && let Some(text) = run("iptables-nft", &["-S"]).filter(|text| text.contains("DROP") || text.contains("REJECT"))
    {
        *table = of_iptables("iptables", &text);
    }
    // Listing a table that does not exist would create it.
    if std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").is_ok_and(|names| names.contains("filter")) {
        tables.extend(run("iptables-legacy", &["-S"]).map(|text| of_iptables("iptables-legacy", &text)));
    }
    tables
}

fn judge(tables: &[Table], Dependencies { ranges, public_ports, has_forwards, .. }: &Dependencies) -> Vec<PathFault> {
    let mut faults = Vec::new();
    for (table, base) in tables.iter().flat_map(|table| table.bases.iter().map(move |base| (table, base))) {
        let Some(rules) = table.exceptions(base) else { continue };
        if base.hook == "forward" {
            if !ranges.iter().all(|range| rules.iter().any(|rule| names_guests(rule, range))) {
                faults.push(fault(Kind::GuestsDropped, "", &table.name));
            }
            if *has_forwards && !rules.iter().copied().flatten().any(|word| word == "dnat") {
                faults.push(fault(Kind::ForwardsDropped, "", &table.name));
            }
        } else if base.hook == "input" {
            let closed = public_ports.iter().filter(|port| !rules.iter().any(|rule| names_port(rule, **port)));
            faults.extend(closed.map(|port| fault(Kind::PortClosed, port, &table.name)));
        }
    }
    faults
}

/// The tables as they were last listed, and when they may be listed again.
#[derive(Default)]
pub(super) struct Firewalls(Mutex<(Vec<Table>, Option<Instant>)>);

impl Firewalls {
    /// The paths that another firewall closes. A node that may not read the rules finds none.
    pub(super) fn inspect(&self, dependencies: &Dependencies) -> Vec<PathFault> {
        if dependencies.ranges.is_empty() && dependencies.public_ports.is_empty() && !dependencies.has_forwards {
            return Vec::new();
        }
        let (tables, next) = &mut *self.0.lock().expect("no code panics while it holds the tables");
        let began = Instant::now();
        if next.is_none_or(|next| began >= next) {
            *tables = read();
            *next = Some(began + (began.elapsed() * PAUSE_FACTOR).min(std::time::Duration::from_secs(30)));
        }
        judge(tables, dependencies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(tables: &[Table]) -> Vec<Kind> {
        let ranges = vec!["10.212.0.0/22".parse().unwrap()];
        let wanted = Dependencies { ranges, public_ports: vec![443], has_forwards: true, ..Dependencies::default() };
        judge(tables, &wanted).iter().map(PathFault::kind).collect()
    }

    #[test]
    fn each_remedy_ends_its_fault() {
        let closed = "-P INPUT ACCEPT\n-P FORWARD DROP\n-A FORWARD -o docker0 -p tcp --dport 443 -j ACCEPT\n\
             -A INPUT -j user\n-A user -s 10.0.0.0/8 -j ACCEPT\n-A INPUT -j REJECT --reject-with x\n";
        assert_eq!(kinds(&[of_iptables("", closed)]), [Kind::PortClosed, Kind::GuestsDropped, Kind::ForwardsDropped]);
        let remedies = "-A FORWARD -i cairn-b+ -j ACCEPT\n-A FORWARD -m conntrack --ctstate DNAT -j ACCEPT\n\
                        -A user -p tcp -m multiport --dports 80,443 -j ACCEPT\n";
        assert_eq!(kinds(&[of_iptables("", &[closed, remedies].concat())]), []);
    }

    #[test]
    fn only_the_base_chains_of_other_tables_count() {
        let table = |name: &str, rule: &str| {
            let chain = format!("chain f {{\ntype filter hook forward priority 0; policy drop;\n{rule}\n}}");
            of_nftables(&format!("table {name} {{\n{chain}\nchain input {{\ndrop\n}}\n}}"))
        };
        assert_eq!(kinds(&table("inet mine", "ip saddr 10.212.0.0/14 accept")), [Kind::ForwardsDropped]);
        assert_eq!(kinds(&table("inet mine", "counter accept")), []);
        assert_eq!(kinds(&table("inet cairn", "")), []);
        assert_eq!(kinds(&table("ip6 filter", "")), []);
    }
}
