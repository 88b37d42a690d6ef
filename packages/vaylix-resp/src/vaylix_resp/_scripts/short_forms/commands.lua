-- The entries of a batch, and short forms of the commands that locks and rate limiters call.
--
-- A short form spares a call of the host. It takes only operands that are plainly valid, and
-- returns nil for all others; the table in `_commands` then decides. `entries.py` is the host's side.

local host_number, VALUE_BYTES_MAX, NEW_EXPIRY, NEW_VALUE = ...

local type, find, select, unpack = type, string.find, select, unpack

-- By the number of a key. A value is a string, an integer, false if the key is absent, or true if
-- the host holds the entry. An expiry of 0 means never.
local names, values, expiries, changes, declared_by
-- Value and expiry of the changed keys that a short form has deleted; see `LastEntries`.
local last_entries
-- By the client's name of a key, which can differ from one run to the next.
local numbers
local now_ms, now_seconds, now_microseconds
-- Those of `messages.Batch`, and whether its commands may take their short forms.
local operands, is_short
-- The current run, the forms that it may use, and whether it has changed a key.
local run, forms, has_written

-- Below this bound, integers and their sums are exact and print without an exponent.
local INTEGER_LIMIT = 1e12

local function integer(word)
  local kind = type(word)
  if kind == "string" then
    if #word <= 12 and (find(word, "^%-?[1-9]%d*$") or word == "0") then return word + 0 end
  elseif kind == "number" and word % 1 == 0 and -INTEGER_LIMIT < word and word < INTEGER_LIMIT then
    return word
  end
end

local function expiry_after(amount, unit_ms)
  amount = integer(amount)
  return amount and unit_ms and amount > 0 and now_ms + amount * unit_ms
end

-- Each form gets the number of its key, the number of all words, and the operands behind the key.

local READS, ALL, NONE = {}, {}, {}

local function define(name, is_write, form)
  for _, spelling in ipairs({ name, name:lower() }) do
    ALL[spelling] = form
    READS[spelling] = not is_write and form or nil
  end
end

define("GET", false, function(key, count)
  if count ~= 2 then return end
  local value = values[key]
  return value and value .. ""
end)

define("PTTL", false, function(key, count)
  if count ~= 2 then return end
  local expiry = expiries[key]
  return expiry > 0 and expiry - now_ms or values[key] and -1 or -2
end)

define("DEL", true, function(key, count)
  if count ~= 2 then return end
  if not values[key] then return 0 end
  if changes[key] then last_entries[key] = { values[key], expiries[key] } end
  values[key], expiries[key], changes[key], has_written = false, 0, NEW_VALUE, true
  return 1
end)

local UNITS_MS = { EX = 1000, ex = 1000, PX = 1, px = 1 }
local IS_NX = { NX = true, nx = true }

define("SET", true, function(key, count, value, first, second, third)
  local expiry, is_nx = 0, count == 4 or count == 6
  if is_nx and IS_NX[first] then
    first, second = second, third
  elseif count < 3 or count > 6 or is_nx and not IS_NX[third] then
    return
  end
  if count > 4 then expiry = expiry_after(second, UNITS_MS[first]) end
  if type(value) == "number" then value = integer(value) and value + 0 or host_number(value) end
  if not expiry or type(value) ~= "number" and (type(value) ~= "string" or #value > VALUE_BYTES_MAX) then
    return
  end
  if is_nx and values[key] then return false end
  values[key], expiries[key], changes[key], has_written = value, expiry, NEW_VALUE, true
  return { ok = "OK" }
end)

local function add(key, amount)
  local total = integer(values[key] or 0)
  if not (total and amount) then return end
  total = total + amount
  values[key], changes[key], has_written = total, NEW_VALUE, true
  return total
end

define("INCR", true, function(key, count) return add(key, count == 2 and 1) end)
define("INCRBY", true, function(key, count, amount) return add(key, count == 3 and integer(amount)) end)

for name, unit_ms in pairs({ EXPIRE = 1000, PEXPIRE = 1 }) do
  define(name, true, function(key, count, amount)
    local expiry = count == 3 and expiry_after(amount, unit_ms)
    if not expiry then return end
    if not values[key] then return 0 end
    expiries[key], changes[key], has_written = expiry, changes[key] or NEW_EXPIRY, true
    return 1
  end)
end

-- Returns the reply of a command as in RESP2, or nil.
local function call_short(count, name, key, ...)
  local form, number = forms[name], numbers[key]
  if form and declared_by[number] == run and values[number] ~= true then
    return form(number, count, ...)
  elseif count == 1 and (name == "TIME" or name == "time") then
    return { now_seconds, now_microseconds }
  end
end

local function leave_to_host()
  forms = NONE
end

local function with_short_forms(call_host)
  return function(...)
    local reply = call_short(select("#", ...), ...)
    if reply ~= nil then return reply end
    return call_host(...)
  end
end

local function slice(list, first, last)
  if last - first < 1000 then return { unpack(list, first, last) } end
  local part = {}
  for at = first, last do part[at - first + 1] = list[at] end
  return part
end

local commands = {}
local run_script

-- See `replace_calls` in `sandbox.lua`.
function commands.open(call, protected_call, sandbox_run)
  run_script = sandbox_run
  return with_short_forms(call), with_short_forms(protected_call), leave_to_host
end

-- Without arguments, it forgets the batch.
function commands.load(...)
  operands, is_short, names, values, expiries, changes, last_entries = ...
  now_ms, now_seconds, now_microseconds = select(8, ...)
  numbers, declared_by, run = {}, {}, 0
end

-- Runs the call whose operands begin behind the first `at`, and returns the results of the sandbox.
function commands.start(script, at)
  local is_read_only, key_count = operands[at + 2], operands[at + 3]
  run, forms, has_written = run + 1, not is_short and NONE or is_read_only and READS or ALL, false
  -- A table that begins with a slot is not resized for its first element.
  local keys = { nil }
  for index = 1, key_count do
    local number = operands[at + 4 + index]
    local name = names[number]
    keys[index], numbers[name], declared_by[number] = name, number, run
  end
  local last_key = at + 4 + key_count
  return run_script(script, keys, slice(operands, last_key + 1, last_key + operands[at + 4]))
end

-- Returns number, value and expiry of further changed keys, and the kind of each change.
function commands.take_changes()
  local taken, count = {}, 0
  for number, change in next, changes do
    taken[count + 1], taken[count + 2] = number, values[number]
    taken[count + 3], taken[count + 4] = expiries[number], change
    count, changes[number] = count + 4, nil
    if count == 4000 then break end
  end
  return unpack(taken, 1, count)
end

function commands.has_written()
  return has_written
end

return commands
