-- Saves the variables that a library's function can reach: its upvalues, and the tables and functions in them.
local max_values = ...
local type, next, select, rawset, rawequal, getfenv = type, next, select, rawset, rawequal, getfenv
local getupvalue, setupvalue = debug.getupvalue, debug.setupvalue
local getmetatable, setmetatable = debug.getmetatable, debug.setmetatable

local function same(one, other) return rawequal(one, other) or one ~= one and other ~= other end

local function is_unchanged(held, copy, size, meta)
  if type(held) == "function" then
    for at = 1, size do
      if not same(copy[at], (select(2, getupvalue(held, at)))) then return false end
    end
    return true
  end
  for key, value in next, held do
    if not same(copy[key], value) then return false end
    size = size - 1
  end
  return size == 0 and rawequal(meta, getmetatable(held))
end

local function restore(held, copy, size, meta)
  if type(held) == "function" then
    for at = 1, size do setupvalue(held, at, copy[at]) end
    return
  end
  for key in next, held do
    if copy[key] == nil then rawset(held, key, nil) end
  end
  for key, value in next, copy do rawset(held, key, value) end
  setmetatable(held, meta)
end

-- `place` is the library's globals, which tell its functions from those of the sandbox. Returns a function that
-- says whether any variable has changed since, and one that restores them all. Returns two nils instead if there
-- are too many, or one is a coroutine.
return function(callback, place)
  local found, count, seen, left = {callback}, 1, {[callback] = true, [place] = true}, max_values
  local copies, sizes, metas, has_coroutine = {}, {}, {}, false
  local function visit(value)
    local kind = type(value)
    if kind == "thread" then
      has_coroutine = true
    elseif (kind == "table" or kind == "function") and not seen[value] then
      count = count + 1
      seen[value], found[count] = true, value
    end
  end
  local at = 0
  while at < count do
    at = at + 1
    local held, copy, size = found[at], {}, 0
    if type(held) == "table" then
      for key, value in next, held do
        size = size + 1
        if size > left then break end
        copy[key] = value
        visit(key)
        visit(value)
      end
      metas[at] = getmetatable(held)
      visit(metas[at])
    else
      local is_own, number = getfenv(held) == place, 1
      while true do
        local name, value = getupvalue(held, number)
        if not name then break end
        if is_own then size, copy[number] = number, value end
        if is_own or type(value) == "thread" then visit(value) end
        number = number + 1
      end
    end
    copies[at], sizes[at], left = copy, size, left - size
    if left < 0 or has_coroutine then return nil, nil end
  end
  local function has_changed()
    for at = 1, count do
      if not is_unchanged(found[at], copies[at], sizes[at], metas[at]) then return true end
    end
    return false
  end
  return has_changed, function()
    for at = 1, count do restore(found[at], copies[at], sizes[at], metas[at]) end
  end
end
