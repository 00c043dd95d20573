//! Compiles the messages of the service protocol, which the runner shares with the node.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../proto/restate.proto");
    Ok(prost_build::Config::new().bytes(["."]).compile_fds(protox::compile(["restate.proto"], ["../proto"])?)?)
}
