-- The `bit` library of Redis's Lua. Takes `lua_libs.bit_operand` and the prelude's `cross`, and returns the library.
-- It computes with unsigned 32-bit words, which doubles hold exactly, and returns signed ones.
local operand, cross = ...
local error, type, select, tonumber = error, type, select, tonumber
local abs, min, format, sub = math.abs, math.min, string.format, string.sub
local WORD, SIGN = 2 ^ 32, 2 ^ 31

-- Converts the argument at `position` of a call with `count` arguments. Only a function of the library may call it.
local function word(value, position, count, name)
  local number = tonumber(value)
  if number and number % 1 == 0 and number < 2 ^ 51 and number > -2 ^ 51 then return number % WORD end
  cross(value)
  number = operand(value)
  if number then return number end
  local found = position > count and "no value" or type(value)
  error(format("bad argument #%d to '%s' (number expected, got %s)", position, name, found), 3)
end

local NIBBLES = {0}  -- `a AND b` is at 16 * a + b + 1, for `a` and `b` below 16.
for at = 1, 255 do
  local a, b = (at - at % 16) / 16, at % 16
  NIBBLES[at + 1] = 2 * NIBBLES[(a - a % 2) * 8 + (b - b % 2) / 2 + 1] + a * b % 2
end
local function both(a, b)
  if WORD % (b + 1) == 0 then return a % (b + 1) end  -- A mask of the lowest bits.
  local found, unit = 0, 1
  while a > 0 and b > 0 do
    local low_a, low_b = a % 16, b % 16
    found = found + NIBBLES[16 * low_a + low_b + 1] * unit
    a, b, unit = (a - low_a) / 16, (b - low_b) / 16, unit * 16
  end
  return found
end
local function shifted_right(number, places)
  local unit = 2 ^ (places % 32)
  return (number - number % unit) / unit
end
local function rotated_left(number, places)
  local shifted = number * 2 ^ (places % 32)
  local low = shifted % WORD
  return low + (shifted - low) / WORD
end

local bit = {}
local function unary(name, operation)
  bit[name] = function(...)
    local found = operation(word((...), 1, select("#", ...), name))
    return found < SIGN and found or found - WORD
  end
end
local function binary(name, operation)
  bit[name] = function(...)
    local count, first, second = select("#", ...), ...
    local found = operation(word(first, 1, count, name), word(second, 2, count, name))
    return found < SIGN and found or found - WORD
  end
end
local function variadic(name, operation)
  bit[name] = function(...)
    local count, first, second = select("#", ...), ...
    local found = word(first, 1, count, name)
    if count > 1 then found = operation(found, word(second, 2, count, name)) end
    if count > 2 then
      local given = {...}
      for at = 3, count do found = operation(found, word(given[at], at, count, name)) end
    end
    return found < SIGN and found or found - WORD
  end
end

unary("tobit", function(number) return number end)
unary("bnot", function(number) return WORD - 1 - number end)
unary("bswap", function(number)
  local found = 0
  for _ = 1, 4 do
    local low = number % 256
    found, number = found * 256 + low, (number - low) / 256
  end
  return found
end)
variadic("band", both)
variadic("bor", function(a, b) return a + b - both(a, b) end)
variadic("bxor", function(a, b) return a + b - 2 * both(a, b) end)
binary("lshift", function(number, places) return number * 2 ^ (places % 32) % WORD end)
binary("rshift", shifted_right)
binary("arshift", function(number, places) return shifted_right(number < SIGN and number or number - WORD, places) % WORD end)
binary("rol", rotated_left)
binary("ror", function(number, places) return rotated_left(number, -places) end)
function bit.tohex(...)
  local count, value, digits = select("#", ...), ...
  value, digits = word(value, 1, count, "tohex"), count < 2 and 8 or word(digits, 2, count, "tohex")
  if digits >= SIGN then digits = digits - WORD end
  return sub(format(digits < 0 and "%08X" or "%08x", value), 9 - min(8, abs(digits)))
end

return bit
