//! The Lua interpreter, and the conversions between its values and RESP.
//!
//! The rules are those of <https://redis.io/docs/latest/develop/programmability/lua-api/>.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mlua::{Function, Lua, MultiValue, Table, Value};

use super::commands;
use super::resp::Reply;
use super::store::View;
use super::version::Version;

thread_local! {
    /// One interpreter per thread, so that each script is compiled only once for all seeds.
    static INTERPRETER: mlua::Result<Interpreter> = Interpreter::new();
}

/// How a script has ended.
pub(super) enum Exit {
    Returned(Reply),
    /// A command has failed in `redis.call`, with this error.
    Raised(String),
}

/// Runs a script. An error is a defect of the script, such as wrong syntax or arithmetic on `nil`.
pub(super) fn run(data: &mut View<'_>, source: &str, keys: &[Vec<u8>], arguments: &[Vec<u8>]) -> mlua::Result<Exit> {
    INTERPRETER.with(|interpreter| {
        interpreter
            .as_ref()
            .map_err(Clone::clone)?
            .run(data, source, keys, arguments)
    })
}

struct Interpreter {
    lua: Lua,
    /// The script environment and the runner function that `sandbox.lua` returns.
    globals: Table,
    run: Function,
    /// The scripts, by their source.
    compiled: RefCell<BTreeMap<String, Function>>,
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new();
        let (globals, run) = lua.load(include_str!("sandbox.lua")).set_name("@sandbox").call(())?;
        Ok(Self {
            lua,
            globals,
            run,
            compiled: RefCell::default(),
        })
    }

    fn compile(&self, source: &str) -> mlua::Result<Function> {
        if let Some(script) = self.compiled.borrow().get(source) {
            return Ok(script.clone());
        }
        let chunk = self.lua.load(source).set_name("@user_script");
        let script = chunk.set_environment(self.globals.clone()).into_function()?;
        self.compiled.borrow_mut().insert(source.to_owned(), script.clone());
        Ok(script)
    }

    fn run(&self, data: &mut View<'_>, source: &str, keys: &[Vec<u8>], arguments: &[Vec<u8>]) -> mlua::Result<Exit> {
        let script = self.compile(source)?;
        let table = |words: &[Vec<u8>]| to_lua(&self.lua, commands::texts(words.to_vec()));
        let ended: (bool, Value) = self.lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, words| execute(lua, data, &words))?;
            self.run.call((script, table(keys)?, table(arguments)?, execute))
        })?;
        match ended {
            (true, value) => to_reply(value).map(Exit::Returned),
            (false, Value::Table(error)) => error.raw_get("err").map(Exit::Raised),
            (false, error) => Err(mlua::Error::runtime(error.to_string()?)),
        }
    }
}

/// Implements `redis.pcall`.
fn execute(lua: &Lua, data: &mut View<'_>, words: &MultiValue) -> mlua::Result<Value> {
    let command = words.iter().map(|word| to_argument(lua, data.version, word));
    let command = command.collect::<mlua::Result<Vec<_>>>()?;
    let reply = match commands::execute(data, &command) {
        // A real server reports the script's line number instead of 0.
        Reply::Error(error) if data.version.is_before_7() && error.starts_with("OOM") => {
            Reply::Error(format!("@user_script: 0: -{error}"))
        }
        reply => reply,
    };
    to_lua(lua, reply)
}

/// An argument of a command. A number keeps all its digits, whereas Lua's `tostring` keeps only 14.
fn to_argument(lua: &Lua, version: Version, value: &Value) -> mlua::Result<Vec<u8>> {
    match value {
        Value::String(text) => Ok(text.as_bytes().to_vec()),
        // Lua 5.1 has only floats; mlua presents the whole ones as integers.
        Value::Integer(number) if number.unsigned_abs() < 10_u64.pow(17) || version.writes_shortest_floats() => {
            Ok(number.to_string().into_bytes())
        }
        Value::Number(number) if version.writes_shortest_floats() => Ok(number.to_string().into_bytes()),
        Value::Integer(_) | Value::Number(_) => {
            let format: Function = lua.globals().get::<Table>("string")?.get("format")?;
            format.call(("%.17g", value)).map(String::into_bytes)
        }
        _ => Err(mlua::Error::runtime("command arguments must be strings or integers")),
    }
}

fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    Ok(match reply {
        Reply::Nil => Value::Boolean(false),
        Reply::Int(number) => Value::Integer(number),
        Reply::Bulk(text) => Value::String(lua.create_string(text)?),
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", &*text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", &*text)])?),
        Reply::Array(parts) | Reply::Each(parts) => {
            let parts = parts.into_iter().map(|part| to_lua(lua, part));
            Value::Table(lua.create_sequence_from(parts.collect::<mlua::Result<Vec<_>>>()?)?)
        }
    })
}

fn to_reply(value: Value) -> mlua::Result<Reply> {
    Ok(match value {
        Value::Boolean(true) => Reply::Int(1),
        Value::Integer(number) => Reply::Int(number),
        Value::Number(number) => Reply::Int(number as i64),
        Value::String(text) => Reply::Bulk(text.as_bytes().to_vec()),
        Value::Table(table) => match (table.raw_get("err")?, table.raw_get("ok")?) {
            (Value::String(error), _) => Reply::Error(error.to_string_lossy()),
            (_, Value::String(status)) => Reply::Status(status.to_string_lossy().into()),
            // The array ends at the first nil.
            _ => Reply::Array(
                table
                    .sequence_values()
                    .map(|part| to_reply(part?))
                    .collect::<mlua::Result<_>>()?,
            ),
        },
        _ => Reply::Nil,
    })
}
