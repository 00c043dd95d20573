//! A `wasi:http` component. The path says what it does.

use std::hint::black_box;
use std::io::Write as _;

use wasi::keyvalue::{atomics, batch, store};
use wasip2::http::outgoing_handler;
use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingRequest, OutgoingResponse, ResponseOutparam, Scheme,
};

wit_bindgen::generate!({ path: "../../../wasm/wit", world: "services", generate_all });

struct Web;

wasip2::http::proxy::export!(Web);

impl wasip2::exports::http::incoming_handler::Guest for Web {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let path = request.path_with_query().unwrap();
        let (verb, object) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let text = answer(verb, object).unwrap_or_else(|error| error.to_string());
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        body.write().unwrap().write_all(text.as_bytes()).unwrap();
        ResponseOutparam::set(out, Ok(response));
        assert_ne!(verb, "break");
        OutgoingBody::finish(body, None).unwrap();
    }
}

fn answer(verb: &str, object: &str) -> Result<String, Box<dyn std::error::Error>> {
    Ok(match verb {
        "config" => wasi::config::store::get(object)?.unwrap_or_default(),
        "count" => atomics::increment(&store::open("")?, "hits", 1)?.to_string(),
        "long" => "x".repeat(object.parse()?),
        "keys" => keys()?,
        "fetch" => {
            let request = OutgoingRequest::new(Fields::new());
            request.set_scheme(Some(&Scheme::Http)).and(request.set_authority(Some(object))).unwrap();
            request.set_path_with_query(Some("/livez")).unwrap();
            let response = outgoing_handler::handle(request, None)?;
            response.subscribe().block();
            response.get().unwrap().unwrap()?.status().to_string()
        }
        "append" => {
            std::fs::File::options().append(true).create(true).open("/data/file")?.write_all(object.as_bytes())?;
            std::fs::read_to_string("/data/file")?
        }
        "spin" => loop {
            black_box(());
        },
        "grow" => loop {
            black_box(Vec::<u8>::with_capacity(1 << 20)).leak();
        },
        _ => "hello".into(),
    })
}

/// Uses the other functions of `wasi:keyvalue`, and says what they returned.
fn keys() -> Result<String, store::Error> {
    let bucket = store::open("other")?;
    batch::set_many(&bucket, &["a", "b", "c"].map(|key| (key.into(), Vec::new())))?;
    batch::delete_many(&bucket, &["b".into()])?;
    bucket.delete("c")?;
    let seen = atomics::Cas::new(&bucket, "d")?;
    bucket.set("d", &[1])?;
    let Err(atomics::CasError::CasFailed(again)) = atomics::swap(seen, &[2]) else {
        return Ok("it has swapped".into());
    };
    let (current, is_swapped) = (again.current()?, atomics::swap(again, &[3]).is_ok());
    let many = batch::get_many(&bucket, &["b".into(), "d".into()])?;
    Ok(format!("{:?} {} {current:?} {is_swapped} {many:?}", bucket.list_keys(None)?.keys, bucket.exists("a")?))
}
