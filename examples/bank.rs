//! A replicated bank. Each process is a member, and takes commands from standard input.
//!
//! ```text
//! peers=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403
//! cargo run --example bank n1 127.0.0.1:7401 $peers
//! cargo run --example bank n2 127.0.0.1:7402 $peers     # in other terminals
//! cargo run --example bank n3 127.0.0.1:7403 $peers
//! deposit savings 100
//! transfer savings rent 30
//! balances
//! ```

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use cairn::executor::{Abort, CommandExecutor, ExecutorClient, Rows};
use cairn::node::EmbeddedNode;
use serde::{Deserialize, Serialize};

struct Bank;

#[derive(Serialize, Deserialize)]
enum Command {
    Deposit { to: String, amount: u32 },
    Transfer { from: String, to: String, amount: u32 },
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("the balance of {account} is {balance}, and cannot change by {change}")]
struct OutOfRange {
    account: String,
    balance: u64,
    change: i64,
}

impl CommandExecutor for Bank {
    const NAME: &'static str = "bank";
    const VERSION: u32 = 1;
    type Command = Command;
    /// The new balance of the first account that the command names.
    type Reply = u64;
    type Query = ();
    type Answer = BTreeMap<String, u64>;
    type Error = OutOfRange;

    fn apply(&self, rows: &mut Rows, command: Command) -> Result<u64, Abort<OutOfRange>> {
        match command {
            Command::Deposit { to, amount } => book(rows, to, amount.into()),
            Command::Transfer { from, to, amount } => {
                // If the debit fails, the credit is discarded with it.
                book(rows, to, amount.into())?;
                book(rows, from, -i64::from(amount))
            }
        }
    }

    fn query(&self, rows: &Rows, (): ()) -> Result<Self::Answer, Abort<OutOfRange>> {
        Ok(rows.scan("").collect::<Result<_, _>>()?)
    }
}

fn book(rows: &mut Rows, account: String, change: i64) -> Result<u64, Abort<OutOfRange>> {
    let balance: u64 = rows.get(&account)?.unwrap_or(0);
    let Some(balance) = balance.checked_add_signed(change) else {
        return Err(Abort::Reject(OutOfRange { account, balance, change }));
    };
    rows.put(&account, &balance)?;
    Ok(balance)
}

async fn answer(bank: &ExecutorClient<Bank>, line: &str) -> Result<String, Box<dyn Error>> {
    let command = match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["deposit", to, amount] => Command::Deposit { to: to.into(), amount: amount.parse()? },
        ["transfer", from, to, amount] => {
            Command::Transfer { from: from.into(), to: to.into(), amount: amount.parse()? }
        }
        ["balances"] => return Ok(format!("{:?}", bank.query(()).await?)),
        _ => return Err("usage: deposit TO AMOUNT | transfer FROM TO AMOUNT | balances".into()),
    };
    Ok(bank.propose(command).await?.to_string())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (dir, listen, peers) = match &arguments[..] {
        [dir, listen] => (dir, listen, Vec::new()),
        [dir, listen, peers] => (dir, listen, peers.split(',').map(str::parse).collect::<Result<_, _>>()?),
        _ => return Err("usage: bank DIRECTORY ADDRESS [ALL,THE,ADDRESSES]".into()),
    };
    cairn::os::start_logging();
    let node = EmbeddedNode::builder(dir, listen.parse()?).peers(peers).executor(Bank).start().await?;
    println!("listening on {}", node.address());
    let bank = node.client(Duration::from_secs(10)).executor::<Bank>();
    // This blocks the main thread only; the client runs on the runtime's other threads.
    for line in std::io::stdin().lines() {
        println!("{}", answer(&bank, &line?).await.unwrap_or_else(|error| format!("error: {error}")));
    }
    Ok(node.stop().await?)
}
