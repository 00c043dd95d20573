//! The executor that gives each order a seat, and starts the order's workflow.

use std::collections::{BTreeMap, BTreeSet};

use cairn::executor::{Abort, CommandExecutor, Rows};
use serde::{Deserialize, Serialize};

pub const SEATS: u32 = 500;
const DAY_MS: u64 = 86_400_000;

pub struct Seats;

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// An order is `CUSTOMER/NUMBER`.
    Hold(String),
    Confirm(String),
    Release(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ticket {
    pub seat: u32,
    /// Counts the tickets from 1.
    pub number: u32,
    /// The day of the sale, counted from 1970.
    pub day: u64,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum State {
    Held,
    Paid,
    Released,
}

impl CommandExecutor for Seats {
    const NAME: &'static str = "seats";
    const VERSION: u32 = 1;
    type Command = Command;
    type Reply = Ticket;
    /// The beginning of the orders to return.
    type Query = String;
    type Answer = BTreeMap<String, Ticket>;
    type Error = String;

    fn apply(&self, rows: &mut Rows, command: Command) -> Result<Ticket, Abort<String>> {
        match command {
            Command::Hold(order) => self.hold(rows, &order),
            Command::Confirm(order) => settle(rows, &order, State::Paid),
            Command::Release(order) => settle(rows, &order, State::Released),
        }
    }

    fn query(&self, rows: &Rows, prefix: String) -> Result<Self::Answer, Abort<String>> {
        let mut tickets = BTreeMap::new();
        for row in rows.scan(&key(&prefix)) {
            let (key, ticket) = row?;
            tickets.insert(key["ticket/".len()..].to_owned(), ticket);
        }
        Ok(tickets)
    }
}

fn key(order: &str) -> String {
    format!("ticket/{order}")
}

impl Seats {
    fn hold(&self, rows: &mut Rows, order: &str) -> Result<Ticket, Abort<String>> {
        // A customer who got no answer asks again.
        if let Some(ticket) = rows.get(&key(order))? {
            return Ok(ticket);
        }
        let mut free: BTreeSet<u32> = rows.get("free")?.unwrap_or_else(|| (1..=SEATS).collect());
        let seat = free.first().copied().ok_or(Abort::Reject("sold out".into()))?;
        free.remove(&seat);
        rows.put("free", &free)?;
        let number = rows.get("tickets")?.unwrap_or(0) + 1;
        rows.put("tickets", &number)?;
        let ticket = Ticket { seat, number, day: rows.now_ms() / DAY_MS, state: State::Held };
        rows.put(&key(order), &ticket)?;
        rows.start_workflow("fulfil", order, &())?;
        Ok(ticket)
    }
}

fn settle(rows: &mut Rows, order: &str, state: State) -> Result<Ticket, Abort<String>> {
    let mut ticket: Ticket = rows.get(&key(order))?.ok_or(Abort::Reject(format!("there is no order {order}")))?;
    assert_eq!(ticket.state, State::Held, "order {order} is settled twice");
    ticket.state = state;
    rows.put(&key(order), &ticket)?;
    if state == State::Released {
        let mut free: BTreeSet<u32> = rows.get("free")?.unwrap_or_default();
        free.insert(ticket.seat);
        rows.put("free", &free)?;
    } else {
        rows.emit(order)?;
    }
    Ok(ticket)
}
