-- Lua 5.1's patterns, interruptibly. Lua's own matcher is C code that no hook can stop, so it gets only calls that
-- are certainly quick. The others run in the matcher below, with the same results and errors. That one leaves
-- single scans to C, and keeps its choices in a table, so that no pattern can overflow a stack.
--
-- Takes the function that checks the time limit, and the most steps of one call of C. Returns, for each of find,
-- match, gmatch and gsub, a function from its arguments to the function that is to be called with them.
local timely, QUICK_STEPS = ...
local error, type, pcall, select, unpack, tonumber, tostring = error, type, pcall, select, unpack, tonumber, tostring
local byte, char, sub, find, match, gmatch, gsub = string.byte, string.char, string.sub, string.find, string.match, string.gmatch, string.gsub
local floor, min, max, huge, concat = math.floor, math.min, math.max, math.huge, table.concat

local UNCHECKED_STEPS = 1e5  -- The steps of C after which the time limit is checked.
local unchecked = 0
local function took(steps)
  unchecked = unchecked + steps
  if unchecked > UNCHECKED_STEPS then
    unchecked = 0
    timely()
  end
end

local MAX_CACHED, MAX_CACHED_BYTES = 64, 256
local function cached(compute)
  local known, count = {}, 0
  return function(pattern)
    local found = known[pattern]
    if found then return found end
    found = compute(pattern)
    if #pattern <= MAX_CACHED_BYTES then
      if count >= MAX_CACHED then known, count = {}, 0 end
      count = count + 1
      known[pattern] = found
    end
    return found
  end
end

-- Parsing. An item has a `kind`: a quantifier, "one", or one of the words below. Lua reports a malformed item only
-- when a match reaches it, so that is an item too.
local MAX_CAPTURES = 32
local function malformed(problem) return {kind = "error", problem = problem}, huge end

local function class_end(pattern, at)  -- Returns the last position of the class that starts at `at`, or nil and why.
  local first = sub(pattern, at, at)
  if first == "%" then return at < #pattern and at + 1, "malformed pattern (ends with '%')" end
  if first ~= "[" then return at end
  at = at + (sub(pattern, at + 1, at + 1) == "^" and 2 or 1)
  repeat
    at = at + (sub(pattern, at, at) == "%" and 2 or 1)
    if at > #pattern then return nil, "malformed pattern (missing ']')" end
  until sub(pattern, at, at) == "]"
  return at
end

local function literal(letter) return find(letter, "%w") and letter or "%" .. letter end

local function class_item(pattern, at)  -- Returns the item, and the position after it.
  local is_frontier = sub(pattern, at, at + 1) == "%f"
  if is_frontier then
    at = at + 2
    if sub(pattern, at, at) ~= "[" then return malformed("missing '[' after '%f' in pattern") end
  end
  local last, problem = class_end(pattern, at)
  if not last then return malformed(problem) end
  local class = sub(pattern, at, last)
  if #class == 1 and class ~= "." then class = literal(class) end
  if is_frontier then return {kind = "one", class = class, test = "^%f" .. class}, last + 1 end
  local quantifier = match(pattern, "^[*+?-]", last + 1)
  if not quantifier then return {kind = "one", class = class, test = "^" .. class}, last + 1 end
  return {kind = quantifier, class = class, test = "^" .. class, run = "^" .. class .. "*"}, last + 2
end

local function next_item(pattern, at, captures, open)  -- Each capture is "position", "open" or "closed".
  local one, two = sub(pattern, at, at), sub(pattern, at, at + 1)
  if one == "(" then
    if #captures == MAX_CAPTURES then return malformed("too many captures") end
    captures[#captures + 1] = two == "()" and "position" or "open"
    if two ~= "()" then open[#open + 1] = #captures end
    return {kind = "open", capture = #captures}, at + (two == "()" and 2 or 1)
  elseif one == ")" then
    local capture = open[#open]
    if not capture then return malformed("invalid pattern capture") end
    open[#open], captures[capture] = nil, "closed"
    return {kind = "close", capture = capture}, at + 1
  elseif two == "$" then
    return {kind = "end"}, at + 1
  elseif two == "%b" then
    if at + 3 > #pattern then return malformed("unbalanced pattern") end
    return {kind = "balanced", class = literal(sub(pattern, at + 2, at + 2)), test = "^" .. sub(pattern, at, at + 3)}, at + 4
  elseif find(two, "^%%%d") then
    local capture = tonumber(sub(two, 2))
    if (captures[capture] or "open") == "open" then return malformed("invalid capture index") end
    return {kind = captures[capture] == "position" and "never" or "again", capture = capture}, at + 2
  end
  return class_item(pattern, at)
end

-- The first item is a lazy repetition of any byte, which is how a search moves along the text.
local parsed = cached(function(pattern)
  pattern = match(pattern, "^%Z*")
  local items, captures, open, at = {{kind = "-", class = ".", test = "^."}}, {}, {}, 1
  while at <= #pattern do
    local item
    item, at = next_item(pattern, at, captures, open)
    items[#items + 1] = item
  end
  return {items = items, captures = captures}
end)

-- Looking ahead. A repetition need only stop before a byte with which the rest of the pattern can begin.
local MAX_LOOKAHEAD, MAX_PLACE = 8, 64  -- Preparing it costs more than a match of a short text.
local ALL_BYTES = {}
for code = 0, 255 do ALL_BYTES[code + 1] = char(code) end
ALL_BYTES = concat(ALL_BYTES)

local function add_members(class, set)
  took(256 * #class)
  for after in gmatch(ALL_BYTES, class .. "()") do set[after - 2] = true end
  return set
end

local function first_bytes(items, place)  -- Returns the set of those bytes, or nil if it may hold any.
  local set = {}
  for at = place, min(#items, place + MAX_LOOKAHEAD) do
    local item = items[at]
    local kind = item.kind
    if item.class then add_members(item.class, set) end
    if kind == "one" or kind == "+" or kind == "balanced" or kind == "end" or kind == "never" then return set end
    if kind == "again" or kind == "error" then return nil end
  end
end

local function run_of(set)  -- Returns the pattern for a run of the bytes in a set, or nil if it is empty.
  local parts, code = {}, 0
  local function is_special(at) return at == 0 or at == 37 or at == 45 or at == 93 or at == 94 end
  while code <= 255 do
    if set[code] and is_special(code) then
      parts[#parts + 1] = code == 0 and "%z" or "%" .. char(code)
    elseif set[code] then
      local first = code
      while set[code + 1] and not is_special(code + 1) do code = code + 1 end
      parts[#parts + 1] = char(first, 45, code)
    end
    code = code + 1
  end
  return parts[1] and "^[" .. concat(parts) .. "]*"
end

-- Gives a repetition `stops`, the bytes at which it may stop early (true for any, false for none), and a lazy one
-- `skip`, the pattern for a run of its other bytes.
local function look_ahead(items, place)
  local item, following = items[place], place <= MAX_PLACE and first_bytes(items, place + 1)
  if not following then
    item.stops = true
    return
  end
  local others, stops = add_members(item.class, {}), false
  for code = 0, 255 do
    if others[code] and following[code] then others[code], stops = nil, following end
  end
  item.skip = item.kind == "-" and run_of(others)
  item.stops = stops
end

-- Matching
local function after_run(text, run, at)  -- Returns the position after the run that starts at `at`.
  if (#text - at) * #run <= QUICK_STEPS then
    local _, last = find(text, run, at)
    took((last - at + 2) * #run)
    return last + 1
  end
  local width, widest = 1, max(1, floor(QUICK_STEPS / #run))
  repeat  -- C cannot be told where to stop, so it gets growing pieces of the text.
    width = min(widest, width * 16)
    local _, last = find(sub(text, at, at + width - 1), run)
    took(width * #run)
    at = at + last
  until last < width
  return at
end

-- Returns the first and last position of the first match from `at`, or nil. Fills `starts` and `ends` for captures.
local function search(text, items, at, is_anchored, starts, ends)
  local place, start = is_anchored and 2 or 1, at
  local choices, top = {}, 0  -- Triples of a repetition's place, where it has stopped, and its shortest stop.
  while true do
    local item = items[place]
    if not item then return start, at - 1 end
    local kind = item.kind
    if kind == "one" or kind == "balanced" then
      local _, last = find(text, item.test, at)
      if kind == "balanced" then
        took((last or find(text, "^" .. item.class, at) and #text or at) - at)
      elseif #item.test > MAX_CACHED_BYTES then took(#item.test) end
      at = last and last + 1
    elseif kind == "open" then starts[item.capture] = at
    elseif kind == "close" then ends[item.capture] = at - 1
    elseif kind == "end" then at = at > #text and at
    elseif kind == "never" then at = nil
    elseif kind == "error" then error(item.problem, 0)
    elseif kind == "again" then
      local wanted = sub(text, starts[item.capture], ends[item.capture])
      took(#wanted)
      at = sub(text, at, at + #wanted - 1) == wanted and at + #wanted
    else
      if item.stops == nil then look_ahead(items, place) end
      local least = kind == "+" and at + 1 or at
      if kind == "-" then
        if item.skip then at = after_run(text, item.skip, at) end
        if place == 1 then start = at end
      elseif kind == "?" then
        took(#item.test)
        if find(text, item.test, at) then at = at + 1 end
      else
        at = after_run(text, item.run, at)
      end
      if at < least then at = nil
      elseif item.stops and (kind == "-" or at > least) then
        choices[top + 1], choices[top + 2], choices[top + 3], top = place, at, least, top + 3
      end
    end
    while not at do  -- Go back to the latest repetition that can stop elsewhere.
      if top == 0 then return nil end
      place, at = choices[top - 2], choices[top - 1]
      item = items[place]
      if item.kind == "-" then
        took(#item.test)
        at = find(text, item.test, at) and at + 1
        if at and item.skip then at = after_run(text, item.skip, at) end
        if place == 1 then start = at end
      else
        local least, stops = choices[top], item.stops
        repeat at = at - 1 until at < least or stops == true or stops[byte(text, at)]
        at = at >= least and at
      end
      if at then choices[top - 1] = at else top = top - 3 end
    end
    place = place + 1
  end
end

-- Returns a function that searches from a position, one that returns a capture of its last match, one that
-- returns all of them, and their number. The whole match is capture 0, and stands in where there is no other.
local function matcher(text, pattern, may_anchor)
  local is_anchored = may_anchor and byte(pattern) == 94
  local program = parsed(is_anchored and sub(pattern, 2) or pattern)
  local kinds, starts, ends, first, last = program.captures, {}, {}, nil, nil
  local function next_match(at)
    first, last = search(text, program.items, at, is_anchored, starts, ends)
    return first, last
  end
  local function capture(index)
    local kind = kinds[index]
    if kind == "position" then return starts[index] end
    if kind == "open" then error("unfinished capture", 0) end
    if not kind and index > 1 then error("invalid capture index", 0) end
    local found = kind and sub(text, starts[index], ends[index]) or sub(text, first, last)
    took(#found)
    return found
  end
  local function captures()
    if #kinds <= 1 then return capture(1) end
    local all = {}
    for index = 1, #kinds do all[index] = capture(index) end
    return unpack(all)
  end
  return next_match, capture, captures, #kinds
end

local function is_plain(pattern) return not find(pattern, "^[^%z^$*+?.([%%-]*[$^*+?.([%%-]") end

local HEAD_BYTES = 16
local function find_plainly(text, wanted, at)
  local head = sub(wanted, 1, HEAD_BYTES)
  while true do
    local first = find(text, head, at, true)
    took((first or #text) - at + #wanted)
    if not first or first + #wanted - 1 > #text then return nil end
    if sub(text, first, first + #wanted - 1) == wanted then return first, first + #wanted - 1 end
    at = first + 1
  end
end

-- The four functions. Their arguments are valid, but numbers may stand for strings.
local function start_of(text, from) return (find(text, "", from, true)) end

local function slow_find(text, pattern, from, plainly)
  text, pattern = tostring(text), tostring(pattern)
  if plainly or is_plain(pattern) then return find_plainly(text, pattern, start_of(text, from)) end
  local next_match, _, captures, count = matcher(text, pattern, true)
  local first, last = next_match(start_of(text, from))
  if not first then return nil end
  if count == 0 then return first, last end
  return first, last, captures()
end

local function slow_match(text, pattern, from)
  text = tostring(text)
  local next_match, _, captures = matcher(text, tostring(pattern), true)
  if not next_match(start_of(text, from)) then return nil end
  return captures()
end

local function slow_gmatch(text, pattern)
  text = tostring(text)
  local at, next_match, _, captures = 1, matcher(text, tostring(pattern), false)
  return function()
    if at > #text + 1 then return end
    local first, last = next_match(at)
    if not first then return end
    at = max(first, last) + 1
    return captures()
  end
end

local function replacer(given, capture, captures)  -- Returns a function that gives the last match's replacement.
  if type(given) == "function" then return function() return given(captures()) end end
  if type(given) == "table" then return function() return given[capture(1)] end end
  local template = {}  -- Texts, and the indexes of captures.
  for plain, escape, letter in gmatch(given, "([^%%]*)(%%?)(.?)") do
    template[#template + 1] = plain
    if escape ~= "" then template[#template + 1] = letter == "" and "\0" or find(letter, "%d") and tonumber(letter) or letter end
  end
  return function()
    local parts = {}
    for at = 1, #template do
      local part = template[at]
      parts[at] = type(part) == "number" and capture(part) or part
    end
    local whole = concat(parts)
    took(#whole)
    return whole
  end
end

local function as_c_int(number)
  if not (number > -2 ^ 63 and number < 2 ^ 63) then return 0 end
  number = (number < 0 and -floor(-number) or floor(number)) % 2 ^ 32
  return number < 2 ^ 31 and number or number - 2 ^ 32
end

local MAX_PARTS = 4096
local function slow_gsub(text, pattern, given, most)
  text, pattern, most = tostring(text), tostring(pattern), most and as_c_int(tonumber(most)) or huge
  if byte(pattern) == 94 then most = min(most, 1) end
  local next_match, capture, captures = matcher(text, pattern, true)
  local replacement = replacer(given, capture, captures)
  local joined, parts, size, at, copied, count = {}, {}, 0, 1, 0, 0
  while count < most and at <= #text + 1 do
    local first, last = next_match(at)
    if not first then break end
    local value = replacement()
    if value then
      if type(value) ~= "string" and type(value) ~= "number" then
        error("invalid replacement value (a " .. type(value) .. ")", 0)
      end
      parts[size + 1], parts[size + 2], size, copied = sub(text, copied + 1, first - 1), value, size + 2, last
      if size == MAX_PARTS then joined[#joined + 1], size = concat(parts), 0 end
    end
    at, count = max(first, last) + 1, count + 1
  end
  joined[#joined + 1] = concat(parts, "", 1, size)
  joined[#joined + 1] = sub(text, copied + 1)
  return concat(joined), count
end

-- Choosing the matcher. Every character that might be an operator counts as one, so the bound is never too low.
local MAX_QUICK_PATTERN_BYTES = 2048  -- C recurses for each repetition.
local PLAIN_BYTES_PER_STEP = 16
local shape_of = cached(function(pattern)
  local loops = select(2, gsub(pattern, "[*+-]", "")) + select(2, gsub(pattern, "%%[b%d]", ""))
  if find(pattern, "[*+]%)?$") then loops = loops - 1 end  -- What follows it cannot fail.
  return {loops = loops, factor = (#pattern + 1) * 2 ^ select(2, gsub(pattern, "%?", "")), is_anchored = byte(pattern) == 94}
end)

local function most_steps(size, pattern, may_anchor)
  if #pattern > MAX_QUICK_PATTERN_BYTES then return huge end
  local shape = shape_of(pattern)
  local steps = shape.factor  -- Times the ways to share the text among the loops, of which the search is one.
  for loop = 1, shape.loops + (may_anchor and shape.is_anchored and 0 or 1) do steps = steps * (size + loop) / loop end
  return steps + size * #pattern
end

local function as_text(value) return type(value) == "string" and value or type(value) == "number" and tostring(value) end
local function is_optional_number(value) return value == nil or tonumber(value) end
local function is_quick(steps)
  if steps > QUICK_STEPS then return false end
  took(steps)
  return true
end

local function timed(ok, ...)  -- An iterator that has failed or ended repeats its search at the next call.
  if not ok or not ... then timely() end
  if not ok then error((...), 0) end
  return ...
end
local function long_gmatch(text, pattern)
  local step = gmatch(text, pattern)
  return function() return timed(pcall(step)) end
end

-- Invalid arguments go to Lua's own function, which rejects them.
local choose = {}
function choose.find(text, pattern, from, plainly)
  text, pattern = as_text(text), as_text(pattern)
  if not (text and pattern and is_optional_number(from)) then return find end
  local steps = plainly and (#text + 1) * (1 + #pattern / PLAIN_BYTES_PER_STEP) or most_steps(#text, pattern, true)
  return is_quick(steps) and find or slow_find
end
function choose.match(text, pattern, from)
  text, pattern = as_text(text), as_text(pattern)
  if not (text and pattern and is_optional_number(from)) then return match end
  return is_quick(most_steps(#text, pattern, true)) and match or slow_match
end
function choose.gmatch(text, pattern)
  text, pattern = as_text(text), as_text(pattern)
  if not (text and pattern) then return gmatch end
  local steps = most_steps(#text, pattern, false)
  return not is_quick(steps) and slow_gmatch or steps > UNCHECKED_STEPS and long_gmatch or gmatch
end
function choose.gsub(text, pattern, given, most)  -- For valid arguments, also returns the one that is written in Lua.
  text, pattern, given = as_text(text), as_text(pattern), (type(given) == "table" or type(given) == "function") and "" or as_text(given)
  if not (text and pattern and given and is_optional_number(most)) then return gsub end
  return is_quick(most_steps(#text, pattern, true) + (#text + 1) * #given) and gsub or slow_gsub, slow_gsub
end
return choose
