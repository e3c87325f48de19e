package tollkeeper.spring;

import java.lang.reflect.Method;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.Function;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.context.expression.BeanFactoryResolver;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.ParameterNameDiscoverer;
import org.springframework.expression.spel.SpelNode;
import org.springframework.expression.spel.ast.InlineList;
import org.springframework.expression.spel.ast.VariableReference;
import org.springframework.expression.spel.standard.SpelExpression;
import org.springframework.expression.spel.standard.SpelExpressionParser;

/** A SpEL expression that turns a method's arguments into a map. */
final class MethodExpression {
  private static final SpelExpressionParser PARSER = new SpelExpressionParser();
  private static final ParameterNameDiscoverer NAMES = new DefaultParameterNameDiscoverer();

  /** The object {@code #root}. */
  record Root(Method method, String methodName, Object[] args, Object target) {}

  private final Method method;
  private final BeanFactoryResolver beans;
  private final SpelExpression expression;

  /** Parses the text. An empty text stands for an empty map. */
  MethodExpression(String text, Method method, BeanFactory beans) {
    this.method = method;
    this.beans = new BeanFactoryResolver(beans);
    expression = text.isBlank() ? null : PARSER.parseRaw(text);
    if (expression != null) {
      SpelNode top = expression.getAST();
      if (top instanceof VariableReference || top instanceof InlineList) {
        requireMapParameter(top);
      }
      requireKnownVariables(top, variables(method));
    }
  }

  /** Evaluates the expression, and converts each value that is not null or an empty Optional. */
  <T> Map<String, T> evaluate(Object target, Object[] arguments, Function<Object, T> convert) {
    if (expression == null) {
      return Map.of();
    }
    Root root = new Root(method, method.getName(), arguments, target);
    var context = new MethodBasedEvaluationContext(root, method, arguments, NAMES);
    context.setBeanResolver(beans);
    if (!(expression.getValue(context) instanceof Map<?, ?> map)) {
      throw notMap();
    }
    Map<String, T> converted = new HashMap<>();
    map.forEach(
        (name, wrapped) -> {
          Object value = wrapped instanceof Optional<?> optional ? optional.orElse(null) : wrapped;
          converted.put(String.valueOf(name), value == null ? null : convert.apply(value));
        });
    return converted;
  }

  /** Rejects {@code #user} and <code>{#user}</code>, which other libraries accept as a key. */
  private void requireMapParameter(SpelNode top) {
    if (top instanceof InlineList
        || List.of(method.getParameterTypes()).stream().noneMatch(Map.class::isAssignableFrom)) {
      throw notMap();
    }
  }

  private IllegalArgumentException notMap() {
    return new IllegalArgumentException(
        "the expression must return a map such as {name: #value}, but is "
            + expression.getExpressionString());
  }

  /** SpEL would evaluate an unknown variable to null, and the limit would miss its attribute. */
  private static void requireKnownVariables(SpelNode node, Set<String> known) {
    if (node instanceof VariableReference && !known.contains(node.toStringAST().substring(1))) {
      throw new IllegalArgumentException(
          "the variable %s is not one of %s; parameter names need the compiler flag -parameters"
              .formatted(node.toStringAST(), known));
    }
    for (int i = 0; i < node.getChildCount(); i++) {
      requireKnownVariables(node.getChild(i), known);
    }
  }

  private static Set<String> variables(Method method) {
    Set<String> known = new TreeSet<>(List.of("root", "this"));
    known.addAll(
        List.of(Objects.requireNonNullElse(NAMES.getParameterNames(method), new String[0])));
    for (int i = 0; i < method.getParameterCount(); i++) {
      known.addAll(List.of("p" + i, "a" + i));
    }
    return known;
  }
}
