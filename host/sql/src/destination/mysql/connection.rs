//! A minimal client for the MySQL protocol, for SQL destinations: text queries, prepared statements and their replies.
//!
//! The store uses sqlx, but a destination's server is not trusted. sqlx reads a message of up to 1 GiB before it
//! returns any of it, and offers no way to limit the decrypted stream. It also discards the types of parameters and the
//! number of warnings, which we need to notice silent conversions.
//! Here, a *meter* counts each packet against an allowance of bytes before it is read.
//!
//! A request fails if the previous reply has not been read to its end. Only [`Connection::close`] works then.

use std::collections::HashMap;

use bytes::{Buf as _, Bytes};

use super::errors::PACKET_TOO_LARGE;
use super::packets::{EOF, Error, OK, Packets, take_bytes, take_integer, take_string};
use super::types::{Column, encode_parameters};
use crate::destination::values::Bound;

const COM_QUIT: u8 = 0x01;
const COM_QUERY: u8 = 0x03;
const COM_STMT_PREPARE: u8 = 0x16;
const COM_STMT_EXECUTE: u8 = 0x17;
const COM_STMT_CLOSE: u8 = 0x19;

/// The flag in a status that announces another result.
const MORE_RESULTS: u16 = 8;
/// The flag in a status that announces changes of the session's state.
const STATE_CHANGED: u16 = 0x4000;
/// The kind of such a change that describes the transaction, with a letter for each thing that it has done.
const TRANSACTION_STATE: u8 = 5;
/// Stands for `NULL` in a row of the text protocol.
const NULL: u8 = 0xfb;
/// The servers' own limit on a table.
const COLUMNS_MAX: u64 = 4_096;
/// Number of statements that a connection keeps prepared.
const PREPARED_MAX: usize = 100;

pub(super) struct Connection {
    packets: Packets,
    pub(super) is_mariadb: bool,
    /// The server's `max_allowed_packet`.
    request_bytes_max: usize,
    /// Whether a packet marks the end of each list of columns, as on older servers.
    marks_end_of_columns: bool,
    /// Whether a request has been sent whose reply has not been read to its end.
    is_in_reply: bool,
    /// Whether the server reports [`Self::has_unsafe_write`].
    pub(super) tracks_transactions: bool,
    /// Whether the open transaction has opened a non-transactional table, such as a MyISAM table, for writing. A
    /// rollback would not undo that write, so a retry would repeat it.
    pub(super) has_unsafe_write: bool,
    /// The ID of each prepared statement, by its text.
    prepared: HashMap<String, u32>,
}

/// A statement that the server has parsed.
pub(super) struct Prepared {
    pub(super) id: u32,
    pub(super) parameters: Vec<Column>,
}

/// The values of a row. Those of a prepared statement are in the binary form.
pub(super) type Values = Vec<Option<Bytes>>;

/// A reply that is being read.
pub(super) struct Reply<'a> {
    connection: &'a mut Connection,
    is_binary: bool,
    /// Whether the column descriptions of a result have been read, so that rows or its end come next.
    is_in_rows: bool,
    /// Describes the latest row.
    pub(super) columns: Vec<Column>,
    /// Known after the last row.
    pub(super) affected_rows: u64,
    /// Known after the last row.
    pub(super) warnings: u16,
}

impl Connection {
    pub(super) fn new(packets: Packets, marks_end_of_columns: bool) -> Self {
        Self {
            packets,
            is_mariadb: false,
            request_bytes_max: usize::MAX,
            marks_end_of_columns,
            is_in_reply: false,
            tracks_transactions: false,
            has_unsafe_write: false,
            prepared: HashMap::new(),
        }
    }

    /// Asks the server for its product and its limit on requests.
    pub(super) async fn identify_server(&mut self) -> Result<(), Error> {
        // Only MariaDB reads this comment. The greeting does not tell, because a proxy has a version of its own.
        let row = self.query("SELECT @@max_allowed_packet /*M! , 1 */").await?.pop().unwrap_or_default();
        self.request_bytes_max = super::text(&row, 0).parse().map_err(|_| Error::malformed())?;
        self.is_mariadb = row.len() > 1;
        Ok(())
    }

    /// Asks the server to report the state of each transaction, if it can.
    pub(super) async fn track_transactions(&mut self) -> Result<(), Error> {
        self.tracks_transactions = match self.query("SET session_track_transaction_info = STATE").await {
            Ok(_) => true,
            Err(Error::Server { .. }) => false,
            Err(error) => return Err(error),
        };
        Ok(())
    }

    /// Renews the allowance of bytes, for a result whose JSON has up to `result_bytes`. See
    /// [`Meter::allow`](crate::meter::Meter::allow).
    pub(super) fn allow(&self, result_bytes: usize) {
        self.packets.meter.allow(result_bytes);
    }

    /// Executes statements that have no parameters, and returns their rows as text.
    pub(super) async fn query(&mut self, sql: &str) -> Result<Vec<Values>, Error> {
        self.request(COM_QUERY, sql.as_bytes()).await?;
        Reply::new(self, false).collect().await
    }

    /// Executes a statement, which stays prepared.
    pub(super) async fn execute(&mut self, sql: &str, values: &[Bound]) -> Result<Reply<'_>, Error> {
        if let Some(&id) = self.prepared.get(sql) {
            return self.execute_prepared(id, values).await;
        }
        if self.prepared.len() >= PREPARED_MAX {
            for id in std::mem::take(&mut self.prepared).into_values() {
                self.deallocate(id).await?;
            }
        }
        let id = self.prepare(sql).await?.id;
        self.prepared.insert(sql.to_owned(), id);
        self.execute_prepared(id, values).await
    }

    /// Has the server parse a statement, which the caller must [deallocate](Self::deallocate).
    pub(super) async fn prepare(&mut self, sql: &str) -> Result<Prepared, Error> {
        self.request(COM_STMT_PREPARE, sql.as_bytes()).await?;
        let mut payload = self.receive().await?;
        if payload.get_u8() != OK {
            return Err(Error::malformed());
        }
        let id = payload.try_get_u32_le()?;
        let column_count = payload.try_get_u16_le()?;
        let parameters = self.receive_columns(payload.try_get_u16_le()?.into()).await?;
        // Each result describes its columns again.
        self.receive_columns(column_count.into()).await?;
        self.is_in_reply = false;
        Ok(Prepared { id, parameters })
    }

    pub(super) async fn execute_prepared(&mut self, id: u32, values: &[Bound]) -> Result<Reply<'_>, Error> {
        // There is no cursor, and one iteration.
        let mut arguments = [&id.to_le_bytes()[..], &[0, 1, 0, 0, 0]].concat();
        encode_parameters(&mut arguments, values);
        self.request(COM_STMT_EXECUTE, &arguments).await?;
        Ok(Reply::new(self, true))
    }

    pub(super) async fn deallocate(&mut self, id: u32) -> Result<(), Error> {
        self.request(COM_STMT_CLOSE, &id.to_le_bytes()).await?;
        // This command has no reply.
        self.is_in_reply = false;
        Ok(())
    }

    /// Ends the session, which rolls back. The server closes the connection only after it has ended earlier requests.
    pub(super) async fn close(&mut self) -> Result<(), Error> {
        self.packets.send_command(&[COM_QUIT]).await?;
        self.packets.drain().await
    }

    async fn request(&mut self, command: u8, arguments: &[u8]) -> Result<(), Error> {
        // The server would reset the connection for such a large request. That looks like an outage, and would recur
        // with every retry, so the server's error for it is returned without sending anything.
        if 1 + arguments.len() >= self.request_bytes_max {
            let message = format!("`max_allowed_packet` is {} bytes", self.request_bytes_max);
            return Err(Error::Server { number: PACKET_TOO_LARGE, state: "08S01".to_owned(), message });
        }
        if self.is_in_reply {
            return Err(Error::connection("an earlier reply is unfinished"));
        }
        self.is_in_reply = true;
        self.packets.send_command(&[&[command][..], arguments].concat()).await
    }

    async fn receive(&mut self) -> Result<Bytes, Error> {
        let received = self.packets.receive().await;
        if matches!(received, Err(Error::Server { .. })) {
            self.is_in_reply = false;
        }
        received
    }

    async fn receive_columns(&mut self, count: u64) -> Result<Vec<Column>, Error> {
        let mut columns = Vec::new();
        for _ in 0..count {
            columns.push(Column::parse(self.receive().await?)?);
        }
        if count > 0 && self.marks_end_of_columns {
            self.receive().await?;
        }
        Ok(columns)
    }
}

impl<'a> Reply<'a> {
    fn new(connection: &'a mut Connection, is_binary: bool) -> Self {
        Self { connection, is_binary, is_in_rows: false, columns: Vec::new(), affected_rows: 0, warnings: 0 }
    }

    /// Returns the next row of any of the reply's results.
    pub(super) async fn next(&mut self) -> Result<Option<Values>, Error> {
        while self.connection.is_in_reply {
            let mut payload = self.connection.receive().await?;
            match (self.is_in_rows, payload[0]) {
                // A row of text could also start with `EOF`, but only if it has 16 MiB, which the meter does not allow.
                (true, EOF) | (false, OK) => self.end_result(payload)?,
                (true, _) if self.is_binary => return self.parse_binary_row(payload).map(Some),
                (true, _) => return self.parse_text_row(payload).map(Some),
                (false, _) => {
                    let count = take_integer(&mut payload)?;
                    if count > COLUMNS_MAX {
                        return Err(Error::malformed());
                    }
                    self.columns = self.connection.receive_columns(count).await?;
                    self.is_in_rows = true;
                }
            }
        }
        Ok(None)
    }

    /// Returns the rows of one of the host's own statements, which have few.
    pub(super) async fn collect(&mut self) -> Result<Vec<Values>, Error> {
        /// A `NULL` takes a bit on the wire, so the meter alone does not bound their memory.
        const VALUES_MAX: usize = 1 << 14;

        let mut rows = Vec::new();
        let mut values = 0;
        while let Some(row) = self.next().await? {
            values += row.len().max(1);
            if values > VALUES_MAX {
                return Err(Error::malformed());
            }
            rows.push(row);
        }
        Ok(rows)
    }

    fn end_result(&mut self, mut payload: Bytes) -> Result<(), Error> {
        payload.advance(1);
        // The older of the two forms has only these fields, and in the other order.
        let status = if payload.len() == 4 {
            self.warnings = payload.get_u16_le();
            payload.get_u16_le()
        } else {
            self.affected_rows = take_integer(&mut payload)?;
            let _last_insert_id = take_integer(&mut payload)?;
            let status = payload.try_get_u16_le()?;
            self.warnings = payload.try_get_u16_le()?;
            // A proxy may pass on the flag without the changes.
            if status & STATE_CHANGED != 0
                && let Ok(Some(state)) = transaction_state(payload)
            {
                // The letter `w` stands for a write to a table without transactions.
                self.connection.has_unsafe_write = state.contains(&b'w');
            }
            status
        };
        self.is_in_rows = false;
        self.connection.is_in_reply = status & MORE_RESULTS != 0;
        Ok(())
    }

    fn parse_text_row(&self, mut payload: Bytes) -> Result<Values, Error> {
        let mut values = Vec::new();
        for _ in &self.columns {
            if payload.first() == Some(&NULL) {
                payload.advance(1);
                values.push(None);
            } else {
                values.push(Some(take_string(&mut payload)?));
            }
        }
        Ok(values)
    }

    fn parse_binary_row(&self, mut payload: Bytes) -> Result<Values, Error> {
        payload.advance(1);
        // The first two bits are unused.
        let nulls = take_bytes(&mut payload, (self.columns.len() + 2).div_ceil(8))?;
        let mut values = Vec::new();
        for (bit, column) in (2_usize..).zip(&self.columns) {
            let is_null = nulls[bit / 8] & (1 << (bit % 8)) != 0;
            values.push(match column.fixed_bytes() {
                _ if is_null => None,
                Some(count) => Some(take_bytes(&mut payload, count)?),
                None => Some(take_string(&mut payload)?),
            });
        }
        Ok(values)
    }
}

/// Finds the state of the transaction in what follows the warnings of an `OK` packet.
fn transaction_state(mut payload: Bytes) -> Result<Option<Bytes>, Error> {
    let _message = take_string(&mut payload)?;
    let mut changes = take_string(&mut payload)?;
    while !changes.is_empty() {
        let kind = changes.get_u8();
        let mut change = take_string(&mut changes)?;
        if kind == TRANSACTION_STATE {
            return take_string(&mut change).map(Some);
        }
    }
    Ok(None)
}
