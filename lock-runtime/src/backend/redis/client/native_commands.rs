//! Detects from the HELLO reply whether a server has the newer commands that can replace scripts.

use redis::aio::MultiplexedConnection;
use redis::{Cmd, Value, cmd};

use super::batch::command;
use super::reply::{field, text};

/// The optional commands that a server supports. This value exists only for servers that support
/// HELLO and `SET … NX GET` (Redis 7.0).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NativeCommands {
    /// `None` if a conditional delete needs a script.
    conditional_delete: Option<ConditionalDelete>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConditionalDelete {
    /// `DELIFEQ key value`, since Valkey 9.0.
    DelIfEq,
    /// `DELEX key IFEQ value`, since Redis 8.4.
    DelEx,
}

impl NativeCommands {
    /// Reads the server's name and version with HELLO, which requires no permissions, and derives
    /// the supported commands from them. Returns `None` if HELLO fails, or if the server is not
    /// Redis or Valkey 7.0 or newer.
    pub(crate) async fn of(connection: &mut MultiplexedConnection) -> Option<Self> {
        let reply = connection.send_packed_command(&cmd("HELLO")).await.ok()?;
        let fields: Vec<Value> = match reply {
            Value::Array(fields) => fields,
            Value::Map(fields) => fields.into_iter().flat_map(|(name, value)| [name, value]).collect(),
            _ => return None,
        };
        Self::of_version(&text(field(&fields, "server")?)?, &text(field(&fields, "version")?)?)
    }

    fn of_version(server: &str, version: &str) -> Option<Self> {
        let mut parts = version.split('.').map(|part| part.parse::<u32>().unwrap_or_default());
        let version = (parts.next()?, parts.next().unwrap_or_default());
        let conditional_delete = match server {
            "valkey" if version >= (9, 0) => Some(ConditionalDelete::DelIfEq),
            "redis" if version >= (8, 4) => Some(ConditionalDelete::DelEx),
            // Older versions have no conditional delete, but support `SET … NX GET` since 7.0.
            "valkey" | "redis" => None,
            _ => return None,
        };
        (version >= (7, 0)).then_some(Self { conditional_delete })
    }

    pub(crate) fn delete_if_equal(self, key: &str, value: &str) -> Option<Cmd> {
        Some(match self.conditional_delete? {
            ConditionalDelete::DelIfEq => command(("DELIFEQ", key, value)),
            ConditionalDelete::DelEx => command(("DELEX", key, "IFEQ", value)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn native_commands_depend_on_server_and_version() {
        let with = |conditional_delete| Some(NativeCommands { conditional_delete });
        for (server, version, expected) in [
            ("redis", "6.2.5", None),
            ("redis", "7.0.15", with(None)),
            ("redis", "8.2.9", with(None)),
            ("redis", "8.4.0", with(Some(ConditionalDelete::DelEx))),
            ("redis", "10.0.0", with(Some(ConditionalDelete::DelEx))),
            ("valkey", "8.1.3", with(None)),
            ("valkey", "9.1.2", with(Some(ConditionalDelete::DelIfEq))),
            ("another", "9.1.2", None),
            ("redis", "", None),
        ] {
            assert_eq!(
                NativeCommands::of_version(server, version),
                expected,
                "{server} {version}"
            );
        }
    }
}
