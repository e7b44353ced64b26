-- Keeps a script's garbage from filling the room between its memory limit and the allocator's hard limit. Lua 5.1 does
-- not collect when an allocation fails, and by default lets garbage grow to many times the live data.
--
-- Takes the most garbage to allow. Returns a function that says whether the live data fit into a size. Sizes are in
-- kilobytes.
local max_garbage = ...
local collectgarbage, newproxy, min, yield = collectgarbage, newproxy, math.min, coroutine.yield

-- An allocation pays for one step of the collector, however large it is. So a step must get far: about 8 MB.
collectgarbage("setstepmul", 800000)

-- The finalizer of an unreferenced proxy runs after each cycle, and sets when the next begins. As a coroutine, it adds
-- nothing to the instructions that are counted for a script.
local model = newproxy(true)
getmetatable(model).__gc = coroutine.wrap(function()
  while true do
    collectgarbage("setpause", 100 + min(100, 100 * max_garbage / collectgarbage("count")))
    newproxy(model)
    yield()
  end
end)
newproxy(model)

local MIN_PROGRESS = 64
return function(size)
  local used = collectgarbage("count")
  while used > size do  -- A cycle frees only half of the buffer in which Lua joins strings.
    local before = used
    collectgarbage()
    used = collectgarbage("count")
    if before - used < MIN_PROGRESS then break end
  end
  return used <= size
end
