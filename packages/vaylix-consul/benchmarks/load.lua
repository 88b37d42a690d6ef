-- The requests of beside_consul.py, for wrk. Arguments: method, number of keys, bytes of a value.
local method, keys, value_format
-- A server may skip the write of an equal value, so no value repeats, also not in a later run.
local serial = os.time() * 1e6

function init(arguments)
  method, keys, value_format = arguments[1], tonumber(arguments[2]), "%0" .. arguments[3] .. ".0f"
end

function request()
  local path = "/v1/kv/key/" .. math.random(keys)
  if method == "GET" then
    return wrk.format(method, path .. "?consistent")
  end
  serial = serial + 1
  return wrk.format(method, path, nil, value_format:format(serial))
end

-- Prints the fields of `Run`. Failed requests do not count towards the rate.
function done(summary, latency)
  local errors = summary.errors
  print(("[%f, %f, %f, %d]"):format(
    1e6 * (summary.requests - errors.status) / summary.duration,
    latency:percentile(50) / 1000,
    latency:percentile(99) / 1000,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout
  ))
end
