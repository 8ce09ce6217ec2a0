-- Sends the request that `next_request` builds, and counts the requests between the times `begin_s` and `end_s`.
-- contestants.py defines these three, and `accounts`, `transfers`, `times`, `stem`, `token` and `callers`.

local ffi = require("ffi")
ffi.cdef("typedef struct { long seconds, nanoseconds; } moment; int clock_gettime(int, moment *);")
local moment = ffi.new("moment")
local headers = "Host: 127.0.0.1\r\n" .. (token == "" and "" or "Authorization: Bearer " .. token .. "\r\n")
local sent, last_s, main_thread = 0, 0, nil
counted, waits = 0, {}

function account()
  return "w:" .. math.random(0, accounts - 1)
end

function old_id()
  local number = math.random(0, transfers - 1)
  return string.format("0000%04d-%04d-7000-8000-%012.0f", number / 10000, number % 10000, number * 7368787 % 1e12)
end

function past_time()
  return times[math.random(#times)]
end

function leg()
  local debit = math.random(0, accounts - 1)
  local credit = (debit + math.random(accounts - 1)) % accounts
  return '{"debit_account":"w:' .. debit .. '","credit_account":"w:' .. credit .. '","amount":"1"}'
end

function get(path)
  return "GET " .. path .. " HTTP/1.1\r\n" .. headers .. "\r\n"
end

function put(path, body)
  local format = "PUT %s%s%012d HTTP/1.1\r\n%sContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s"
  return string.format(format, path, stem, sent, headers, #body, body)
end

function setup(thread)
  main_thread = thread
end

function init()
  math.randomseed(begin_s * 1000 % 1e9)
end

function request()
  ffi.C.clock_gettime(0, moment)
  local now_s = tonumber(moment.seconds) + tonumber(moment.nanoseconds) / 1e9
  if now_s >= begin_s and now_s < end_s then
    counted = counted + 1
    -- With one connection, the time between two requests is the latency of the first.
    if callers == 1 then waits[#waits + 1] = now_s - last_s end
  end
  sent, last_s = sent + 1, now_s
  return next_request()
end

function done(summary)
  local errors, sorted = summary.errors, main_thread:get("waits")
  table.sort(sorted)
  local failed = errors.connect + errors.read + errors.write + errors.status
  print(main_thread:get("counted"), sorted[math.floor(#sorted / 2) + 1] or 0, failed)
end
