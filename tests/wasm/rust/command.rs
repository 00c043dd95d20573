//! A command that tries what its arguments say: pairs of a verb and its object.

use std::fs;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    for pair in arguments.chunks(2) {
        let object = &pair[1];
        let result = match &*pair[0] {
            "read" => fs::read_to_string(object),
            "write" => fs::write(object, "x").map(|()| "written".into()),
            "connect" => std::net::TcpStream::connect(object).map(|_| "connected".into()),
            "listen" => std::net::TcpListener::bind(object).map(|_| "listening".into()),
            "env" => std::env::var(object).map_err(std::io::Error::other),
            _ => Ok(std::hint::black_box(vec![1_u8; object.parse().unwrap()]).len().to_string()),
        };
        println!("{}", result.as_deref().map_or("no", str::trim));
    }
}
