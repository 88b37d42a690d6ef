-- `encode`, `decode` and `null` of lua-cjson, with its defaults.

local MAX_DEPTH = 1000
local null = newproxy()

local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/",
  ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t",
}
local UNESCAPES = {}
for character, escape in pairs(ESCAPES) do UNESCAPES[escape:sub(2)] = character end
for code = 0, 127 do
  local character = string.char(code)
  if code < 32 or code == 127 then
    ESCAPES[character] = ESCAPES[character] or ("\\u%04x"):format(code)
  end
end

local function quote(text)
  return '"' .. text:gsub('[%z\1-\31\127"\\/]', ESCAPES) .. '"'
end

local function format_number(number)
  if number ~= number or math.abs(number) == math.huge then
    error("Cannot serialise number: must not be NaN or Inf", 0)
  end
  return ("%.14g"):format(number)
end

-- Returns 0 for a table that is an object.
local function array_length(value)
  local length, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    length, count = math.max(length, key), count + 1
  end
  if length > 10 and length > 2 * count then
    error("Cannot serialise table: excessively sparse array", 0)
  end
  return length
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return quote(value) end
  if kind == "number" then return format_number(value) end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then error("Cannot serialise " .. kind .. ": type not supported", 0) end
  if depth > MAX_DEPTH then error("Cannot serialise, excessive nesting (" .. depth .. ")", 0) end
  local parts, length = {}, array_length(value)
  if length > 0 then
    for index = 1, length do parts[index] = encode(rawget(value, index), depth + 1) end
    return "[" .. table.concat(parts, ",") .. "]"
  end
  for key, item in pairs(value) do
    if type(key) == "number" then key = format_number(key) end
    if type(key) ~= "string" then
      error("Cannot serialise " .. type(key) .. ": table key must be a number or string", 0)
    end
    parts[#parts + 1] = quote(key) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. table.concat(parts, ",") .. "}"
end

local function expected(what, offset)
  error("Expected " .. what .. " at character " .. offset, 0)
end

local function utf8(code)
  if code < 0x80 then return string.char(code) end
  local tail, limit = "", 0x40
  repeat
    tail = string.char(0x80 + code % 0x40) .. tail
    code, limit = math.floor(code / 0x40), limit / 2
  until code < limit
  return string.char(0x100 - 2 * limit + code) .. tail
end

-- Each of these parsers returns a value and the offset behind it.

local function parse_escape(text, offset)
  local character = UNESCAPES[text:sub(offset + 1, offset + 1)]
  if character then return character, offset + 2 end
  local high, low = text:match("^\\u([dD][89abAB]%x%x)\\u([dD][c-fC-F]%x%x)", offset)
  if high then
    high, low = tonumber(high, 16) - 0xD800, tonumber(low, 16) - 0xDC00
    return utf8(0x10000 + high * 0x400 + low), offset + 12
  end
  local code = tonumber(text:match("^\\u(%x%x%x%x)", offset) or "", 16)
  if not code or code >= 0xD800 and code < 0xE000 then expected("a valid escape", offset) end
  return utf8(code), offset + 6
end

local function parse_string(text, offset)
  local parts = {}
  offset = offset + 1
  while true do
    local stop = text:find('["\\]', offset) or expected("the end of a string", #text + 1)
    parts[#parts + 1] = text:sub(offset, stop - 1)
    if text:sub(stop, stop) == '"' then return table.concat(parts), stop + 1 end
    parts[#parts + 1], offset = parse_escape(text, stop)
  end
end

-- Returns the next character that is no white space, and its offset.
local function peek(text, offset)
  offset = text:find("[^ \t\r\n]", offset) or #text + 1
  return text:sub(offset, offset), offset
end

local WORDS = { ["true"] = true, ["false"] = false, null = null }
local parse

local function parse_members(text, start, closer, depth)
  if depth > MAX_DEPTH then error("Found too many nested data structures", 0) end
  local members, count = {}, 0
  local character, offset = peek(text, start + 1)
  if character == closer then return members, offset + 1 end
  while true do
    count = count + 1
    local key = count
    if closer == "}" then
      if character ~= '"' then expected("object key string", offset) end
      key, offset = parse_string(text, offset)
      character, offset = peek(text, offset)
      if character ~= ":" then expected("colon", offset) end
      offset = offset + 1
    end
    members[key], offset = parse(text, offset, depth + 1)
    character, offset = peek(text, offset)
    if character == closer then return members, offset + 1 end
    if character ~= "," then expected("comma or " .. closer, offset) end
    character, offset = peek(text, offset + 1)
  end
end

function parse(text, start, depth)
  local character, offset = peek(text, start)
  if character == '"' then return parse_string(text, offset) end
  if character == "[" then return parse_members(text, offset, "]", depth) end
  if character == "{" then return parse_members(text, offset, "}", depth) end
  local word = text:match("^[%w.+-]*", offset)
  local value = WORDS[word]
  if value == nil then value = tonumber(word) or expected("value", offset) end
  return value, offset + #word
end

local cjson = { null = null }

function cjson.encode(...)
  if select("#", ...) ~= 1 then error("bad argument #1 to 'encode' (expected 1 argument)", 2) end
  return encode(..., 1)
end

function cjson.decode(text)
  if type(text) ~= "string" and type(text) ~= "number" then
    error("bad argument #1 to 'decode' (string expected, got " .. type(text) .. ")", 2)
  end
  text = tostring(text)
  local value, stop = parse(text, 1, 1)
  local character, offset = peek(text, stop)
  if character ~= "" then expected("the end", offset) end
  return value
end

return cjson
