//! The binary `cairn-shim`: only the part of `cairn` that supervises a task. It starts faster and takes less memory, so
//! a node uses it if it is installed beside `cairn`.

use cairn_sys::terminal::stderr::tell;

fn main() {
    cairn_sys::end_on_panic();
    #[cfg(target_os = "linux")]
    if let Some(status) = cairn_drivers::shim::command::run() {
        cairn_sys::exit(status);
    }
    let version = env!("CARGO_PKG_VERSION");
    tell(format_args!(
        "error: this is the shim of Cairn {version}, which a node starts for its tasks; see: cairn --help"
    ));
    cairn_sys::exit(2)
}
