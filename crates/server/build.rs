//! Makes Rust of the `.proto` files, and a table of all services and methods that they name.

use std::{env, error::Error, fmt::Write as _, fs, path::Path};

use prost::Message as _;
use prost_types::FileDescriptorSet;

const DIR: &str = "proto";

/// The files that define services. What they import comes along.
const FILES: [&str; 8] = [
    "kv.proto",
    "watch.proto",
    "lease.proto",
    "cluster.proto",
    "maintenance.proto",
    "auth.proto",
    "lock.proto",
    "election.proto",
];

/// Kontiki's own unary methods, whose messages are declared in `src/proto/mod.rs`.
const EXTENSIONS: [(&str, &str); 8] = [
    ("kontikipb.Cluster", "WitnessAdd"),
    ("kontikipb.Maintenance", "Redundancy"),
    ("kontikipb.Cluster", "MemberReplace"),
    ("kontikipb.Maintenance", "Import"),
    ("kontikipb.Maintenance", "Top"),
    ("kontikipb.Maintenance", "Timeline"),
    ("kontikipb.Maintenance", "Health"),
    ("kontikipb.Maintenance", "ArchiveSnapshot"),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={DIR}");
    let descriptors = protox::compile(FILES, [DIR])?;

    let out = env::var("OUT_DIR")?;
    fs::write(Path::new(&out).join("services.rs"), services(&descriptors)?)?;

    fs::write(Path::new(&out).join("rpcs.rs"), rpcs(&descriptors)?)?;

    // For the gateway, which translates any message by its description.
    fs::write(Path::new(&out).join("descriptors.bin"), descriptors.encode_to_vec())?;

    // Keys and values as `Bytes`: they are slices of what the socket delivered.
    prost_build::Config::new().bytes(["."]).compile_fds(descriptors)?;
    Ok(())
}

/// A Rust array of `(service, [method, …])`, sorted by name.
fn services(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let mut table = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            let mut methods: Vec<&str> = service.method.iter().map(|m| m.name()).collect();
            methods.sort_unstable();
            table.push((name, methods));
        }
    }
    table.sort();

    let mut rust = String::from("&[\n");
    for (service, methods) in table {
        writeln!(rust, "    ({service:?}, &{methods:?}),")?;
    }
    rust.push(']');
    Ok(rust)
}

/// The enums `UnaryRpc` and `StreamingRpc`, so that routing can match methods exhaustively.
fn rpcs(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let mut unary = EXTENSIONS.map(|(service, method)| (service.to_owned(), method)).to_vec();
    let mut streaming = vec![("kontikipb.Maintenance".to_owned(), "SnapshotWithHistory")];
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let list = if method.server_streaming() { &mut streaming } else { &mut unary };
                list.push((format!("{}.{}", file.package(), service.name()), method.name()));
            }
        }
    }
    let mut rust = String::new();
    for (name, methods) in [("UnaryRpc", unary), ("StreamingRpc", streaming)] {
        let (mut variants, mut arms) = (String::new(), String::new());
        for (service, method) in methods {
            writeln!(variants, "{method},")?;
            writeln!(arms, "\"/{service}/{method}\" => Some(Self::{method}),")?;
        }
        writeln!(
            rust,
            "#[derive(Clone, Copy, Debug)]
            pub(crate) enum {name} {{ {variants} }}
            impl {name} {{
                pub(crate) fn from_path(path: &str) -> Option<Self> {{
                    match path {{ {arms} _ => None }}
                }}
            }}"
        )?;
    }
    Ok(rust)
}
