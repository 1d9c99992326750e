"""One answer in the forms of the common model APIs: 1,000 tokens read, most from a cache; 20 written; one tool call."""

_TEXT = {"type": "text", "text": "Sunny"}
_USE = {"type": "tool_use", "name": "weather", "input": {"city": "Oslo"}}
_MESSAGE = {
    "content": "Sunny",
    "tool_calls": [{"function": {"name": "weather", "arguments": {"city": "Oslo"}}}],
}
_USAGE = {"input_tokens": 1000, "output_tokens": 20, "total_tokens": 1020}
_CACHE = {"cache_read_input_tokens": 900, "cache_creation_input_tokens": 97}

ANSWERS = {
    "anthropic": {
        "model": "m",
        "content": [_TEXT, _USE],
        "usage": {"input_tokens": 3, "output_tokens": 20, **_CACHE},
    },
    "chat completions": {
        "model": "m",
        "choices": [{"message": _MESSAGE}],
        "usage": {"prompt_tokens": 1000, "completion_tokens": 20, **_CACHE},
    },
    "responses": {
        "model": "m",
        "text": {"format": {"type": "text"}},
        "output": [
            {"type": "message", "content": [_TEXT]},
            {"type": "function_call", "name": "weather", "arguments": '{"city": "Oslo"}'},
        ],
        "usage": _USAGE | _CACHE,
    },
    "gemini": {
        "modelVersion": "m",
        "candidates": [
            {
                "content": {
                    "parts": [
                        {"text": "Sunny", "functionCall": None},
                        {"text": None, "functionCall": {"name": "weather", "args": {"city": "Oslo"}}},
                    ]
                }
            }
        ],
        "usageMetadata": {
            "promptTokenCount": 990,
            "toolUsePromptTokenCount": 10,
            "candidatesTokenCount": 5,
            "thoughtsTokenCount": 15,
        },
    },
    "gemini's model_dump": {
        "model_version": "m",
        "candidates": [
            {
                "content": {
                    "parts": [
                        {"text": "Sunny", "function_call": None},
                        {"text": None, "function_call": {"name": "weather", "args": {"city": "Oslo"}}},
                    ]
                }
            }
        ],
        "usage_metadata": {"prompt_token_count": 1000, "candidates_token_count": 20},
    },
    "bedrock": {
        "output": {"message": {"content": [{"text": "Sunny"}, {"toolUse": _USE}]}},
        "usage": {
            "inputTokens": 3,
            "outputTokens": 20,
            "totalTokens": 1020,
            "cacheReadInputTokens": 900,
            "cacheWriteInputTokens": 97,
        },
    },
    "ollama": {"model": "m", "message": _MESSAGE, "prompt_eval_count": 1000, "eval_count": 20},
    "langchain": {
        "content": [_TEXT, _USE],
        "tool_calls": [{"name": "weather", "args": {"city": "Oslo"}}],
        "response_metadata": {"model_name": "m"},
        "usage_metadata": _USAGE,
    },
}
