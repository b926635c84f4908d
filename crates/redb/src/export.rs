//! The format of an export. redb cannot copy the file of an open database.
//!
//! ```text
//!   export   1 │ tables │ END
//!   table    name │ types │ rows │ END
//!   row      key │ value
//! ```
//!
//! Each field is a length of 4 bytes, little-endian, and that many bytes. END is the length FFFFFFFF.

use std::io::{self, BufReader, Read, Write};

use redb::{ReadTransaction, WriteTransaction};

use crate::{
    table::{Catalog, invalid},
    to_io,
};

const FORMAT: u8 = 1;

/// redb limits keys and values to 3 GiB, so no field has this length.
const END: u32 = u32::MAX;

pub(crate) fn write(db: &ReadTransaction, catalog: &Catalog, to: &mut dyn Write) -> io::Result<()> {
    to.write_all(&[FORMAT])?;
    for table in catalog.present(db)? {
        let codec = table.codec();
        write_pair(to, codec.name.as_bytes(), codec.types.as_bytes())?;
        (codec.scan)(codec.name, db, &mut |key, value| write_pair(to, key, value))
            .map_err(to_io)?;
        to.write_all(&END.to_le_bytes())?;
    }
    to.write_all(&END.to_le_bytes())
}

pub(crate) fn read(
    from: &mut dyn Read,
    catalog: &Catalog,
    tx: &WriteTransaction,
) -> io::Result<()> {
    let mut from = BufReader::new(from);
    let mut format = [0];
    from.read_exact(&mut format)?;
    if format != [FORMAT] {
        return Err(invalid("a newer kontiki-redb wrote the data; upgrade this node".to_owned()));
    }
    while let Some((name, types)) = read_pair(&mut from)? {
        let codec = catalog.find(&String::from_utf8_lossy(&name))?.codec();
        if types != codec.types.as_bytes() {
            return Err(invalid(format!(
                "the table {:?} was written as {}, but is registered as {}",
                codec.name,
                String::from_utf8_lossy(&types),
                codec.types
            )));
        }
        (codec.fill)(codec.name, tx, &mut || read_pair(&mut from)).map_err(to_io)?;
    }
    Ok(())
}

pub(crate) fn write_pair(to: &mut dyn Write, first: &[u8], second: &[u8]) -> io::Result<()> {
    [first, second].into_iter().try_for_each(|field| {
        to.write_all(&u32::try_from(field.len()).map_err(io::Error::other)?.to_le_bytes())?;
        to.write_all(field)
    })
}

fn read_pair(from: &mut impl Read) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
    let Some(first) = read_field(from)? else { return Ok(None) };
    Ok(Some((first, read_field(from)?.ok_or(io::ErrorKind::UnexpectedEof)?)))
}

fn read_field(from: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length == END {
        return Ok(None);
    }
    // The buffer grows with the data, so a wrong length cannot exhaust the memory.
    let mut field = Vec::new();
    if from.take(length.into()).read_to_end(&mut field)? as u64 != u64::from(length) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(field))
}
