-- Documents beside an execution: a hash for each kind (`o:`, the execution's uuid, the kind). Field `o` of the execution
-- names the kinds that there are or were, with spaces, so that they can be found.

local function documents_key(tag, uuid, kind)
  return tag .. 'o:' .. uuid .. ':' .. kind
end

-- Field `o` with one more kind.
local function with_kind(kinds, kind)
  if not kinds or kinds == '' then
    return kind
  end
  return string.find(' ' .. kinds .. ' ', ' ' .. kind .. ' ', 1, true) and kinds or kinds .. ' ' .. kind
end

-- The commands of a commit's changes of documents, and how many arguments one takes: `unpack` has a limit.
local DOCUMENT_COMMANDS = { put = 'HSET', drop = 'HDEL', clear = 'UNLINK' }
local DOCUMENT_ARGUMENTS_MAX = 1000
