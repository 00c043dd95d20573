//! The key `ports`: names for free ones, `{ http = 80 }` for fixed ones, and where they lead in a VM or a container.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{GuestPort, Port, PortMapping};
use toml::{Table, Value};

use super::Origin;
use super::keys::{choice, take};
use super::schema::Either;

type Numbers = BTreeMap<String, Either<u16, Either<String, bool>>>;
pub(super) type Written = Either<Vec<Either<String, Numbers>>, Numbers>;

#[derive(Default)]
pub(super) struct Ports {
    pub(super) ports: Vec<Port>,
    pub(super) forwards: Vec<GuestPort>,
    pub(super) mappings: Vec<PortMapping>,
}

fn bad(value: &Value) -> Fault {
    Fault::new(format!("ports: {value}: write \"http\" for a free port, or {{ http = 80 }}"))
}

fn number(value: &Value, least: u16) -> Result<u32, Fault> {
    // A `{var:NAME}` gives text.
    let number = value.as_integer().or_else(|| value.as_str()?.parse().ok()).and_then(|it| u16::try_from(it).ok());
    number.filter(|number| *number >= least).map(u32::from).ok_or_else(|| bad(value))
}

impl Ports {
    pub(super) fn read(ports: Option<Value>, step: &Table, is_guest: bool, origin: &dyn Origin) -> Result<Self, Fault> {
        let entries = match ports {
            None => Vec::new(),
            Some(table @ Value::Table(_)) => vec![table],
            Some(Value::Array(entries)) => entries,
            Some(other) => return Err(bad(&other)),
        };
        let mut all = Self::default();
        for entry in entries {
            match entry {
                Value::String(name) => all.ports.push(Port { name, number: 0 }),
                Value::Table(table) => all.add(table, step, is_guest, origin)?,
                other => return Err(bad(&other)),
            }
        }
        Ok(all)
    }

    fn add(&mut self, mut table: Table, step: &Table, is_guest: bool, origin: &dyn Origin) -> Result<(), Fault> {
        let has_network = step.get("network").is_some_and(|it| it.as_bool() != Some(false));
        if is_guest && let Some(inner) = table.remove("guest") {
            let number = inner.as_integer().and_then(|number| u32::try_from(number).ok()).unwrap_or(0);
            self.forwards.extend(table.keys().map(|name| GuestPort { name: name.clone(), number }));
        } else if has_network {
            self.mappings.extend(take_mapping(&mut table)?);
        } else if table.contains_key("container") && step.contains_key("image") {
            origin.warn("ports: without network = true, container is the name of one more port on the worker".into());
        }
        for (name, value) in table {
            if value.is_bool() && ["everywhere", "ipv6"].contains(&&*name) {
                return Err(Fault::new(format!("ports: {name} is for a container with network = true")));
            }
            self.ports.push(Port { name, number: number(&value, u16::from(!is_guest && !has_network))? });
        }
        Ok(())
    }
}

/// With a number, the key is the name of a port.
fn take_flag(table: &mut Table, key: &str) -> bool {
    table.get(key).is_some_and(Value::is_bool) && table.remove(key) == Some(true.into())
}

fn take_mapping(table: &mut Table) -> Result<Option<PortMapping>, Fault> {
    let mapping = PortMapping {
        name: String::new(),
        container: table.remove("container").map_or(Ok(0), |value| number(&value, 1))?,
        is_udp: choice("protocol", take(table, "protocol")?, ["tcp", "udp"])?,
        address: take(table, "address")?.unwrap_or_default(),
        is_everywhere: take_flag(table, "everywhere"),
        has_ipv6: take_flag(table, "ipv6"),
    };
    match Vec::from_iter(table.keys())[..] {
        _ if mapping == PortMapping::default() => Ok(None),
        [name] => Ok(Some(PortMapping { name: name.clone(), ..mapping })),
        _ => Err(Fault::new(
            "ports: container, protocol, address, everywhere and ipv6 go with one port: [{ http = 8080, container = 80 }]",
        )),
    }
}
