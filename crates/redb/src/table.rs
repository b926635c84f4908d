//! Reads and writes the rows of registered tables as bytes. redb needs a table's types for both.

use std::{collections::BTreeMap, io};

use redb::{
    Key, MultimapTableDefinition, MultimapTableHandle, ReadTransaction, ReadableMultimapTable as _,
    ReadableTable as _, TableDefinition, TableError, TableHandle, Value, WriteTransaction,
};

use crate::{ROWS, to_io};

/// A [`TableDefinition`] or a [`MultimapTableDefinition`]. It cannot be implemented outside of this
/// crate.
pub trait Table: Sync {
    /// Its type has no public path, which seals the trait.
    #[doc(hidden)]
    fn codec(&self) -> Codec<'_>;
}

/// Receives the key and the value of each row, in order.
type Sink<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>;

/// Returns the key and the value of the next row.
type Source<'a> = &'a mut dyn FnMut() -> io::Result<Option<(Vec<u8>, Vec<u8>)>>;

/// A table without its types. The functions with a transaction take its name.
#[derive(Debug)]
#[expect(unnameable_types, reason = "it seals `Table`")]
pub struct Codec<'a> {
    pub(crate) name: &'a str,
    /// Names the kind of table, and the encodings of its keys and values.
    pub(crate) types: String,
    pub(crate) scan: fn(&str, &ReadTransaction, Sink<'_>) -> Result<(), redb::Error>,
    pub(crate) fill: fn(&str, &WriteTransaction, Source<'_>) -> Result<(), redb::Error>,
    open_to_read: fn(&str, &ReadTransaction) -> Result<(), TableError>,
    open_to_write: fn(&str, &WriteTransaction) -> Result<(), TableError>,
    pub(crate) describe: fn(&[u8], &[u8]) -> String,
}

impl<K: Key + Sync + 'static, V: Value + Sync + 'static> Table for TableDefinition<'_, K, V> {
    fn codec(&self) -> Codec<'_> {
        Codec {
            name: self.name(),
            types: types::<K, V>("map"),
            open_to_read: |name, db| db.open_table(TableDefinition::<K, V>::new(name)).map(drop),
            open_to_write: |name, tx| tx.open_table(TableDefinition::<K, V>::new(name)).map(drop),
            scan: |name, db, sink| {
                for row in db.open_table(TableDefinition::<K, V>::new(name))?.iter()? {
                    let (key, value) = row?;
                    sink(K::as_bytes(&key.value()).as_ref(), V::as_bytes(&value.value()).as_ref())?;
                }
                Ok(())
            },
            fill: |name, tx, source| {
                let mut table = tx.open_table(TableDefinition::<K, V>::new(name))?;
                while let Some((key, value)) = source()? {
                    table.insert(decode::<K>(&key)?, decode::<V>(&value)?)?;
                }
                Ok(())
            },
            describe: describe::<K, V>,
        }
    }
}

impl<K: Key + Sync + 'static, V: Key + Sync + 'static> Table for MultimapTableDefinition<'_, K, V> {
    fn codec(&self) -> Codec<'_> {
        Codec {
            name: self.name(),
            types: types::<K, V>("multimap"),
            open_to_read: |name, db| {
                db.open_multimap_table(MultimapTableDefinition::<K, V>::new(name)).map(drop)
            },
            open_to_write: |name, tx| {
                tx.open_multimap_table(MultimapTableDefinition::<K, V>::new(name)).map(drop)
            },
            scan: |name, db, sink| {
                let table = db.open_multimap_table(MultimapTableDefinition::<K, V>::new(name))?;
                for row in table.iter()? {
                    let (key, values) = row?;
                    let key = key.value();
                    for value in values {
                        sink(K::as_bytes(&key).as_ref(), V::as_bytes(&value?.value()).as_ref())?;
                    }
                }
                Ok(())
            },
            fill: |name, tx, source| {
                let mut table =
                    tx.open_multimap_table(MultimapTableDefinition::<K, V>::new(name))?;
                while let Some((key, value)) = source()? {
                    table.insert(decode::<K>(&key)?, decode::<V>(&value)?)?;
                }
                Ok(())
            },
            describe: describe::<K, V>,
        }
    }
}

fn types<K: Value, V: Value>(kind: &str) -> String {
    format!("{kind}<{}, {}>", K::type_name().name(), V::type_name().name())
}

fn decode<T: Value + 'static>(bytes: &[u8]) -> io::Result<T::SelfType<'_>> {
    if T::fixed_width().is_some_and(|width| width != bytes.len()) {
        return Err(invalid(format!("a value of {} has the wrong size", T::type_name().name())));
    }
    Ok(T::from_bytes(bytes))
}

fn describe<K: Value + 'static, V: Value + 'static>(key: &[u8], value: &[u8]) -> String {
    format!("{:?} = {:?}", K::from_bytes(key), V::from_bytes(value))
}

pub(crate) fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// The registered tables, including the library's.
pub(crate) struct Catalog(BTreeMap<&'static str, &'static dyn Table>);

impl Catalog {
    pub(crate) fn new(tables: &[&'static dyn Table]) -> io::Result<Self> {
        let mut catalog = BTreeMap::new();
        for table in tables.iter().copied().chain([&ROWS as &dyn Table]) {
            let name = table.codec().name;
            if catalog.insert(name, table).is_some() {
                let message = format!("the table name {name:?} is reserved or listed twice");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
        }
        Ok(Self(catalog))
    }

    pub(crate) fn find(&self, name: &str) -> io::Result<&'static dyn Table> {
        self.0.get(name).copied().ok_or_else(|| {
            invalid(format!("the table {name:?} is not registered; add it to `Redb::open`"))
        })
    }

    /// Returns the tables that exist in `db`. Fails if one is not registered.
    pub(crate) fn present(&self, db: &ReadTransaction) -> io::Result<Vec<&'static dyn Table>> {
        let maps = db.list_tables().map_err(to_io)?.map(|it| self.find(it.name()));
        let multimaps = db.list_multimap_tables().map_err(to_io)?.map(|it| self.find(it.name()));
        maps.chain(multimaps).collect()
    }

    /// Like [`present`](Self::present), and also fails if a table is registered with other types.
    pub(crate) fn checked(&self, db: &ReadTransaction) -> io::Result<Vec<&'static dyn Table>> {
        let tables = self.present(db)?;
        for codec in tables.iter().map(|table| table.codec()) {
            (codec.open_to_read)(codec.name, db).map_err(|error| codec.mismatch(error))?;
        }
        Ok(tables)
    }

    /// Like [`present`](Self::present), for a write transaction.
    pub(crate) fn written(&self, tx: &WriteTransaction) -> io::Result<Vec<&'static dyn Table>> {
        let maps = tx.list_tables().map_err(to_io)?.map(|table| self.find(table.name()));
        let multimaps =
            tx.list_multimap_tables().map_err(to_io)?.map(|table| self.find(table.name()));
        maps.chain(multimaps).collect()
    }

    /// Like [`checked`](Self::checked), for a write transaction.
    pub(crate) fn check_types(&self, tx: &WriteTransaction) -> io::Result<()> {
        for codec in self.written(tx)?.into_iter().map(Table::codec) {
            (codec.open_to_write)(codec.name, tx).map_err(|error| codec.mismatch(error))?;
        }
        Ok(())
    }
}

impl Codec<'_> {
    fn mismatch(&self, error: TableError) -> io::Error {
        match error {
            TableError::Storage(cause) => to_io(cause),
            error => invalid(format!(
                "the table {:?} is registered as {}, but has other types ({error}); pass its real \
                 definition to `Redb::open`",
                self.name, self.types
            )),
        }
    }
}
