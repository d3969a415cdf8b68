//! A minimal client for the MySQL protocol, for SQL destinations: text queries, prepared statements and their replies.
//!
//! The store uses sqlx, but a destination's server is not trusted. sqlx reads a message of up to 1 GiB before it
//! returns any of it, and offers no way to limit the decrypted stream. It also discards the types of parameters and the
//! number of warnings, which we need to notice silent conversions.
//! Here, a *meter* counts each packet against an allowance of bytes before it is read.
//!
//! A request fails if the previous reply has not been read to its end. Only [`Connection::close`] works then.

use std::collections::HashMap;
use std::sync::Arc;

use mysql_common::Value;
use mysql_common::constants::{CapabilityFlags, ColumnType, Command, StatusFlags};
use mysql_common::io::ParseBuf;
use mysql_common::packets::session_state_change::SessionStateChange;
use mysql_common::packets::{
    Column, CommonOkPacket, OkPacket, OkPacketDeserializer, OkPacketKind, OldEofPacket, ResultSetTerminator, StmtPacket,
};
use mysql_common::proto::{Binary, Text};
use mysql_common::row::RowDeserializer;
use mysql_common::value::ServerSide;

use super::errors::PACKET_TOO_LARGE;
use super::packets::{EOF, Error, OK, Packets, parse};
use super::types::encode_parameters;
use crate::destination::values::Bound;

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

/// The values of a row. Only those of a prepared statement are typed, and the others are text.
pub(super) type Values = Vec<Value>;

/// A reply that is being read.
pub(super) struct Reply<'a> {
    connection: &'a mut Connection,
    is_binary: bool,
    /// Whether the column descriptions of a result have been read, so that rows or its end come next.
    is_in_rows: bool,
    /// Describes the latest row.
    pub(super) columns: Arc<[Column]>,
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
        self.request(Command::COM_QUERY, sql.as_bytes()).await?;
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
        self.request(Command::COM_STMT_PREPARE, sql.as_bytes()).await?;
        let statement: StmtPacket = parse(&self.receive().await?, ())?;
        let parameters = self.receive_columns(statement.num_params().into()).await?;
        // Each result describes its columns again.
        self.receive_columns(statement.num_columns().into()).await?;
        self.is_in_reply = false;
        Ok(Prepared { id: statement.statement_id(), parameters })
    }

    pub(super) async fn execute_prepared(&mut self, id: u32, values: &[Bound]) -> Result<Reply<'_>, Error> {
        // There is no cursor, and one iteration.
        let mut arguments = [&id.to_le_bytes()[..], &[0, 1, 0, 0, 0]].concat();
        encode_parameters(&mut arguments, values);
        self.request(Command::COM_STMT_EXECUTE, &arguments).await?;
        Ok(Reply::new(self, true))
    }

    pub(super) async fn deallocate(&mut self, id: u32) -> Result<(), Error> {
        self.request(Command::COM_STMT_CLOSE, &id.to_le_bytes()).await?;
        // This command has no reply.
        self.is_in_reply = false;
        Ok(())
    }

    /// Ends the session, which rolls back. The server closes the connection only after it has ended earlier requests.
    pub(super) async fn close(&mut self) -> Result<(), Error> {
        self.packets.send_command(&[Command::COM_QUIT as u8]).await?;
        self.packets.drain().await
    }

    async fn request(&mut self, command: Command, arguments: &[u8]) -> Result<(), Error> {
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
        self.packets.send_command(&[&[command as u8][..], arguments].concat()).await
    }

    async fn receive(&mut self) -> Result<Vec<u8>, Error> {
        let received = self.packets.receive().await;
        if matches!(received, Err(Error::Server { .. })) {
            self.is_in_reply = false;
        }
        received
    }

    async fn receive_columns(&mut self, count: u64) -> Result<Vec<Column>, Error> {
        let mut columns = Vec::new();
        for _ in 0..count {
            columns.push(parse::<Column>(&self.receive().await?, ())?);
        }
        if count > 0 && self.marks_end_of_columns {
            self.receive().await?;
        }
        Ok(columns)
    }
}

impl<'a> Reply<'a> {
    fn new(connection: &'a mut Connection, is_binary: bool) -> Self {
        Self { connection, is_binary, is_in_rows: false, columns: Arc::default(), affected_rows: 0, warnings: 0 }
    }

    /// Returns the next row of any of the reply's results.
    pub(super) async fn next(&mut self) -> Result<Option<Values>, Error> {
        while self.connection.is_in_reply {
            let payload = self.connection.receive().await?;
            match (self.is_in_rows, &payload[..]) {
                (false, [OK, ..]) => self.end_result::<CommonOkPacket>(&payload)?,
                (false, _) => self.begin_result(&payload).await?,
                (true, [EOF, _, _, _, _]) => self.end_result::<OldEofPacket>(&payload)?,
                // A row of text could also start with `EOF`, but only if it has 16 MiB, which the meter does not allow.
                (true, [EOF, ..]) => self.end_result::<ResultSetTerminator>(&payload)?,
                (true, _) => return self.parse_row(&payload).map(Some),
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

    async fn begin_result(&mut self, payload: &[u8]) -> Result<(), Error> {
        use ColumnType::*;

        let count = ParseBuf(payload).checked_eat_lenenc_int().filter(|count| (1..=COLUMNS_MAX).contains(count));
        self.columns = self.connection.receive_columns(count.ok_or_else(Error::malformed)?).await?.into();
        self.is_in_rows = true;
        // These types are internal to servers, and the library would panic on their values.
        let internal =
            [MYSQL_TYPE_TIMESTAMP2, MYSQL_TYPE_DATETIME2, MYSQL_TYPE_TIME2, MYSQL_TYPE_TYPED_ARRAY, MYSQL_TYPE_UNKNOWN];
        if self.is_binary && self.columns.iter().any(|column| internal.contains(&column.column_type())) {
            return Err(Error::malformed());
        }
        Ok(())
    }

    fn parse_row(&self, payload: &[u8]) -> Result<Values, Error> {
        let columns = Arc::clone(&self.columns);
        let row = if self.is_binary {
            parse::<RowDeserializer<ServerSide, Binary>>(payload, columns)?.into_inner()
        } else {
            parse::<RowDeserializer<ServerSide, Text>>(payload, columns)?.into_inner()
        };
        Ok(row.unwrap())
    }

    fn end_result<Kind: OkPacketKind>(&mut self, payload: &[u8]) -> Result<(), Error> {
        // A proxy may pass on the flag that announces changes of the session, without the changes.
        let end: OkPacket<'_> = parse::<OkPacketDeserializer<'_, Kind>>(payload, CapabilityFlags::CLIENT_SESSION_TRACK)
            .or_else(|_| parse(payload, CapabilityFlags::empty()))?
            .into_inner();
        for change in end.session_state_info().unwrap_or_default() {
            if let Ok(SessionStateChange::TransactionState(state)) = change.decode() {
                // The letter `w` stands for a write to a table without transactions.
                self.connection.has_unsafe_write = state.as_bytes().contains(&b'w');
            }
        }
        self.affected_rows = end.affected_rows();
        self.warnings = end.warnings();
        self.is_in_rows = false;
        self.connection.is_in_reply = end.status_flags().contains(StatusFlags::SERVER_MORE_RESULTS_EXISTS);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::super::types::to_json;
    use super::*;
    use crate::meter::Meter;

    /// The packets of a result with one `BIGINT`, whose end reports a write to a table without transactions.
    const RESULT: [&[u8]; 4] = [
        b"\x01",
        b"\x03def\0\0\0\x01n\0\x0c\x3f\0\x14\0\0\0\x08\0\0\0\0\0",
        b"\0\0\x07\0\0\0\0\0\0\0",
        b"\xfe\0\0\0\x40\0\0\0\x0b\x05\x09\x08T___w___",
    ];

    /// Returns the JSON of the values in a reply, and [`Connection::has_unsafe_write`].
    async fn read(reply: &[impl AsRef<[u8]>]) -> Result<(Vec<String>, bool), Error> {
        let mut stream = Vec::new();
        for payload in reply.iter().map(AsRef::as_ref) {
            stream.extend([payload.len() as u8, 0, 0, 0].iter().chain(payload));
        }
        let socket = tokio::io::join(Cursor::new(stream), tokio::io::sink());
        let mut connection = Connection::new(Packets::new(Box::new(socket) as _, Meter::new()), false);
        let mut reply = connection.execute_prepared(1, &[]).await?;
        let mut values = Vec::new();
        while let Some(row) = reply.next().await? {
            values.extend(to_json(&reply.columns[0], &row[0], None));
        }
        Ok((values, connection.has_unsafe_write))
    }

    #[tokio::test]
    async fn result_ends_with_the_state_of_the_transaction_unless_a_proxy_has_dropped_it() {
        let [count, column, row, end] = RESULT;
        assert_eq!(read(&RESULT).await.unwrap(), (vec!["7".to_owned()], true));
        for end in [&end[..7], &end[..8], b"\xfe\0\0\0\0"] {
            assert_eq!(read(&[count, column, row, end]).await.unwrap(), (vec!["7".to_owned()], false));
        }
    }

    #[tokio::test]
    async fn error_is_read_with_or_without_its_state() {
        for (payload, expected) in [(&b"\xff\x10\x04#08004full"[..], "08004"), (b"\xff\x10\x04full", "HY000")] {
            let Err(Error::Server { number, state, message }) = read(&[payload]).await else { panic!("no error") };
            assert_eq!((number, state.as_str(), message.as_str()), (1040, expected, "full"));
        }
    }

    /// The library's parsers assume a friendly server in places.
    #[tokio::test]
    async fn damaged_reply_causes_no_panic() {
        for (index, payload) in RESULT.into_iter().enumerate() {
            for offset in 0..payload.len() {
                let mut reply = RESULT.map(<[u8]>::to_vec);
                for byte in 0..=u8::MAX {
                    reply[index][offset] = byte;
                    let _ = read(&reply).await;
                }
                reply[index].truncate(offset);
                let _ = read(&reply).await;
            }
        }
    }
}
