//! The subset of `protoc` that `prost-build` and `protobuf-build` use.
//!
//! Reads `-I DIR`, `-o FILE` and the names of `.proto` files; writes a descriptor set with
//! all imports, as `protoc --include_imports --include_source_info -o FILE` does.
//! `--exclude_source_info` omits the comments and line numbers.

use std::{env, error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    let (mut includes, mut files, mut out) = (Vec::new(), Vec::new(), None);
    let mut has_source_info = true;
    let mut args = env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--version" => {
                // raft-rs accepts only major version 3.
                println!("libprotoc 3.21.0 (protox)");
                return Ok(());
            }
            "--exclude_source_info" => has_source_info = false,
            "-I" => includes.push(PathBuf::from(args.next().ok_or("-I needs a directory")?)),
            "-o" => out = Some(PathBuf::from(args.next().ok_or("-o needs a file")?)),
            flag if flag.starts_with("-I") => includes.push(PathBuf::from(&flag[2..])),
            flag if flag.starts_with("--") => {} // --include_imports and its kin are the default here
            file => files.push(PathBuf::from(file)),
        }
    }
    let out = out.ok_or("-o FILE is missing")?;
    let mut compiler = protox::Compiler::new(includes)?;
    compiler.include_imports(true).include_source_info(has_source_info).open_files(files)?;
    // Unlike `protox::compile`, this keeps custom options, with which raft-rs selects its types.
    fs::write(out, compiler.encode_file_descriptor_set())?;
    Ok(())
}
