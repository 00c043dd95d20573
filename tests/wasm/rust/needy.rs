//! A command with an import that no worker has.

wit_bindgen::generate!({ inline: "package test:needy; interface gpu { draw: func(); } world needy { import gpu; }" });

fn main() {
    test::needy::gpu::draw();
}
