//! A durable object.

use cairn::object::context::{self, Failure, Target};
use exports::cairn::object::handlers::{Guest, ObjectType};

wit_bindgen::generate!({ path: "../../../wasm/wit", world: "object" });

struct Counter;

export!(Counter);

/// Traps in the first attempt that gets here.
fn replay_once() -> Result<(), Failure> {
    if context::begin_step("trap")?.is_none() {
        context::end_step(Ok("null"))?;
        panic!("the first attempt ends here");
    }
    Ok(())
}

impl Guest for Counter {
    fn describe() -> Vec<ObjectType> {
        let exclusive =
            ["add", "stamp", "reset", "spin", "nap", "saga", "fill", "weigh", "drift"].map(String::from).into();
        vec![ObjectType { name: "Counter".into(), exclusive, shared: vec!["total".into()] }]
    }

    fn handle(_: String, key: String, handler: String, input: String) -> Result<String, Failure> {
        let total: i64 = context::get("total")?.map_or(0, |text| text.parse().unwrap());
        let audit = |handler: &str| Target { service: "Audit".into(), key: Some(key.clone()), handler: handler.into() };
        match &*handler {
            "add" => {
                let more: i64 = input.parse().map_err(|_| Failure { code: 400, message: "no number".into() })?;
                context::set("total", &(total + more).to_string());
                context::call(&audit("note"), &(total + more).to_string())
            }
            // Notes a random number before and after a sleep.
            "stamp" => {
                let number = match context::begin_step("draw")? {
                    Some(number) => number,
                    None => context::end_step(Ok(&(wasip2::random::random::get_random_u64() >> 32).to_string()))?,
                };
                context::send(&audit("note"), &number, 0);
                context::sleep(input.parse().unwrap())?;
                context::call(&audit("note"), &number)
            }
            "reset" => {
                context::clear("total");
                Ok("null".into())
            }
            "nap" => {
                context::send(&audit("note"), "\"asleep\"", 0);
                context::sleep(3_600_000).map(|()| "null".into())
            }
            // Calls `nap` of another key, and compensates when that fails.
            "saga" => {
                let other = Target { service: "Counter".into(), key: Some("napper".into()), handler: "nap".into() };
                let code = context::call(&other, "null").map_or_else(|failure| failure.code, |_| 200);
                replay_once()?;
                context::call(&audit("note"), &code.to_string())
            }
            // More state than an attempt begins with.
            "fill" => {
                ["a", "b", "c"].into_iter().for_each(|name| context::set(name, &name.repeat(200_000)));
                Ok("null".into())
            }
            "weigh" => {
                let size = |name| Ok::<_, Failure>(context::get(name)?.map_or(0, |value| value.len()));
                // Together these reads exceed a journal.
                (0..200).try_for_each(|_| size("c").map(drop))?;
                let before = [size("a")?, size("a")?, size("c")?];
                ["a", "b"].into_iter().for_each(context::clear);
                let cleared = size("b")?;
                replay_once()?;
                Ok(format!("[{before:?}, {cleared}, {}]", size("c")?))
            }
            "drift" => {
                context::set("random", &wasip2::random::random::get_random_u64().to_string());
                replay_once().map(|()| "null".into())
            }
            "spin" => loop {
                std::hint::black_box(());
            },
            _ => Ok(total.to_string()),
        }
    }
}
