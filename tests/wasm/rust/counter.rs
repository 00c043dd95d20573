//! A durable object.

use cairn::object::context::{self, Failure, Target};
use exports::cairn::object::handlers::{Guest, ObjectType};

wit_bindgen::generate!({ path: "../../../wasm/wit", world: "object" });

struct Counter;

export!(Counter);

impl Guest for Counter {
    fn describe() -> Vec<ObjectType> {
        let exclusive = ["add", "stamp", "reset", "spin"].map(String::from).into();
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
            "spin" => loop {
                std::hint::black_box(());
            },
            _ => Ok(total.to_string()),
        }
    }
}
